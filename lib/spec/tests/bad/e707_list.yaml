- name: load
  exec: { command: ["x"] }
