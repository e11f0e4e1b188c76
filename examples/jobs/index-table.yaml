# Load a table into a search index every night.
# The primary key is the document ID, and searches see the old documents until the new ones are complete.
apiVersion: berth/v1
kind: Job
name: index-table
schedule: { cron: "0 4 * * *" }
tasks:
  - name: index
    transfer: { from: pg://crm/public.customers, to: es://search/customers }
