apiVersion: berth/v1
kind: Job
name: a
tasks:
  - { name: a, fake: {}, pool: db }
  - { name: b, fake: {}, semaphores: [db, db] }
  - { name: c, fake: {}, semaphores: { db: 0 } }
