//! Checks the baseline algorithms and the replay through Berth on traces that can be scheduled by hand.
//!
//! A job is `[arrival, duration, processors, timeout, user]`, with times in seconds and -1 for no timeout.
//! The comments call the jobs A, B, C and D. The flag of `replay::run` guarantees each user an equal share.

use crate::baseline::{self, Algorithm};
use crate::workload::{self, Job, Workload};
use crate::{replay, report};

/// Builds a trace for four processors from the arrival, duration, size, timeout and user of each job.
fn trace(jobs: &[[i32; 5]]) -> Workload {
    let lines = jobs.iter().map(|[arrival, duration, size, timeout, user]| {
        format!("1 {arrival} -1 {duration} {size} 1.5 -1 -1 {timeout} -1 1 {user} -1 -1 -1 -1 -1 -1\n")
    });
    workload::parse(&format!("; MaxProcs: 4\n{}", lines.collect::<String>())).unwrap()
}

#[test]
fn algorithms_match_schedules_worked_out_by_hand() {
    // A takes two processors until 100, and B then needs all four until 200. C and D would both finish before
    // 100, but only D's timeout promises that. So FCFS lets neither overtake B, and EASY and Berth only D.
    // With exact estimates both overtake, as they do under DRF, which starts whatever fits.
    let workload = trace(&[[0, 100, 2, 100, 1], [1, 100, 4, 100, 1], [2, 90, 1, 9000, 1], [3, 50, 1, 50, 1]]);
    for (algorithm, starts_s) in [
        (Algorithm::Fcfs, [0, 100, 200, 200]),
        (Algorithm::Easy, [0, 100, 200, 3]),
        (Algorithm::EasyExact, [0, 100, 2, 3]),
        (Algorithm::Drf, [0, 100, 2, 3]),
    ] {
        assert_eq!(baseline::run(&workload, algorithm).starts_s, starts_s);
    }
    assert_eq!(replay::run(&workload, false).unwrap().starts_s, [0, 100, 200, 3]);
}

#[test]
fn easy_gives_only_extra_nodes_to_long_jobs() {
    // B will need three processors at 100, which leaves one extra. C takes it, so D must wait for B to end.
    let workload =
        trace(&[[0, 100, 2, 100, 1], [1, 100, 3, 100, 1], [2, 9000, 1, 9000, 1], [3, 9000, 1, 9000, 1]]);
    assert_eq!(baseline::run(&workload, Algorithm::Easy).starts_s, [0, 100, 2, 200]);
}

#[test]
fn drf_serves_the_tenant_with_the_lowest_share() {
    // Once A runs, user 2 has the lower share, so C overtakes B.
    let workload = trace(&[[0, 100, 2, -1, 1], [0, 100, 2, -1, 1], [0, 100, 2, -1, 2]]);
    let schedule = baseline::run(&workload, Algorithm::Drf);
    assert_eq!(schedule.starts_s, [0, 100, 0]);

    // The jobs use 600 of 4 * 200 processor-seconds. Their slowdowns are 1, 2 and 1.
    assert_eq!(report::utilization_percent(&workload, &schedule, |_| true), 75.0);
    assert_eq!(report::bounded_slowdown(&workload, &schedule), 4.0 / 3.0);
}

#[test]
fn preempted_work_is_lost() {
    // Each user is guaranteed two processors, so C preempts B at 11. B loses 10 s on 2,000 millicores, and
    // starts again when C ends at 31.
    let workload = trace(&[[0, 100, 2, -1, 1], [1, 100, 2, -1, 1], [11, 20, 2, -1, 2]]);
    let schedule = replay::run(&workload, true).unwrap();
    assert_eq!((schedule.starts_s, schedule.lost_work), (vec![0, 31, 11], 2000 * 10));
}

#[test]
fn reads_pod_lists_and_names_the_line_of_an_error() {
    // Pod `a` requests 500 millicores, 2 MiB, and 250 thousandths of each of 2 GPUs. It runs from 40 to 100,
    // and the first arrival is moved to 0. Pod `b` never ran, and is left out.
    let text = "name,cpu_milli\na,500,2,2,250,,LS,Running,7,100,40\nb,1,1,0,0,,BE,Pending,8,9,\n";
    let request = [500, 2 << 20, 500];
    let job = Job { tenant: "ls".into(), arrival_s: 0, duration_s: 60, timeout_s: None, tasks: 1, request };
    assert_eq!(workload::parse(text).unwrap().jobs, [job]);

    for text in ["name,cpu_milli\na,1", "; MaxProcs: 4\n1 2 x"] {
        assert_eq!(workload::parse(text).err().unwrap().to_string(), "line 2");
    }
}
