apiVersion: v2
name: berth
description: A multi-tenant cluster scheduler for batch jobs, data pipelines and services
type: application
version: 0.1.0
appVersion: 0.1.0
# Scaling in relies on the StatefulSet to delete an agent's volume.
kubeVersion: ">=1.27.0-0"
