# A daily report over four databases. See docs/guides/sql.md#query-several-stores.
apiVersion: berth/v1
kind: Job
name: cross-source-report
schedule: { cron: "0 3 * * *" }
tasks:
  - name: report
    duckdb:
      inputs:
        customers: pg://crm/customers
        orders: mysql://shop/orders
        tickets: mongodb://support/tickets
        page_views: cassandra://events/page_views
      query: |
        SELECT region, sum(revenue) AS revenue, sum(open_tickets) AS open_tickets, sum(views) AS views
        FROM customers
        LEFT JOIN (SELECT customer, sum(amount) AS revenue FROM orders WHERE day <= ${run.date} GROUP BY ALL) USING (customer)
        LEFT JOIN (SELECT customer, count(*) AS open_tickets FROM tickets WHERE is_open GROUP BY ALL) USING (customer)
        LEFT JOIN (SELECT customer, sum(views) AS views FROM page_views GROUP BY ALL) USING (customer)
        GROUP BY region
      output: pg://crm/region_report
