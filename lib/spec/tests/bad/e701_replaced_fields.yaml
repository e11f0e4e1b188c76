apiVersion: berth/v1
kind: Job
name: images
tasks:
  - { name: a, exec: { image: python, command: [python3] } }
  - { name: b, docker: { image: python } }
  - { name: c, container: { image: python, writable: true } }
