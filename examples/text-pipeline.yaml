# Nightly text pipeline: articles whose body is HTML in MongoDB are cleaned into text, joined with their authors in
# PostgreSQL, and indexed. One transfer does all of that, so keep only the task for the search engine that you use.
# See docs/guides/text-pipeline.md.
#
# Apply it once for each tenant, with `--tenant`. Each tenant has its own connections: docs, crm, solr and search.
apiVersion: berth/v1
kind: Job
name: text-pipeline
schedule: { cron: "30 2 * * *" }
concurrency: 1
tasks:
  - name: solr
    retry: { max_attempts: 3 }
    transfer:
      from: mongodb://docs/articles
      to: solr://solr/${tenant}
      verify: read_back
      rows:
        extract: { body: html }
        lookup: { from: pg://crm/authors, by: author_id, take: author }
        drop: [author_id]
        bad_rows: 10

  - name: elasticsearch
    retry: { max_attempts: 3 }
    transfer:
      from: mongodb://docs/articles
      to: es://search/${tenant}-articles
      verify: read_back
      rows:
        extract: { body: html }
        lookup: { from: pg://crm/authors, by: author_id, take: author }
        drop: [author_id]
        bad_rows: 10
