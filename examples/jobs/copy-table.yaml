# Copy the new and changed rows of a table to another database.
apiVersion: berth/v1
kind: Job
name: copy-table
schedule: { every: 15m }
tasks:
  - name: copy
    transfer:
      from: pg://crm/public.customers
      to: pg://dwh/public.customers
      rows:
        mode: merge
        newer_by: updated_at
        mask: [mail]
        mask_key: mask-key
