apiVersion: berth/v1
kind: Job
name: orders: today
