apiVersion: berth/v2
kind: Job
name: orders
stages: []
