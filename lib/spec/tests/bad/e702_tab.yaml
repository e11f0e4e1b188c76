apiVersion: berth/v1
kind: Job
tasks:
	- name: load
	  exec: { command: ["x"] }
