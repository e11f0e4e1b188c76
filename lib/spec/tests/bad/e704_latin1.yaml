apiVersion: berth/v1
kind: Job
name: café
