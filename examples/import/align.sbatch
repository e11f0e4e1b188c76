#!/bin/bash
#SBATCH --job-name=align
#SBATCH --array=1-5:2%2
#SBATCH -N 1 -c 1 --mem-per-cpu=200M
#SBATCH --time=1-12
#SBATCH --partition=short
#SBATCH -o align-%a.out

echo "aligning sample ${SLURM_ARRAY_TASK_ID} on $SLURM_CPUS_PER_TASK core"
if [ -n "$SLURM_SUBMIT_DIR" ]; then
  srun "$SLURM_SUBMIT_DIR/align"
fi
