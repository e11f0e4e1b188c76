# Nightly text pipeline: pages from a zip archive in Azure Blob Storage, joined with MongoDB and PostgreSQL, and indexed
# in Solr and Elasticsearch. See docs/guides/text-pipeline.md.
#
#   unpack ────┐         ┌──> solr
#              ├─> join ─┤
#   articles ──┘         └──> elasticsearch
#
# Apply it once for each tenant, with `--tenant`. Each tenant has its own connections: lake, docs, crm, solr and search.
apiVersion: berth/v1
kind: Job
name: text-pipeline
schedule: { cron: "30 2 * * *" }
concurrency: 1
tasks:
  # Intermediate results go to the blob store, so that any node can take over.
  - name: unpack
    retry: { max_attempts: 3 }
    transfer:
      from: az://lake/${tenant}/crawl/${run.date}.zip
      to: az://lake/${tenant}/work/pages/
      include: "*.html"
      files:
        archive: unpack
        mirror: 50

  - name: articles
    retry: { max_attempts: 3 }
    transfer:
      from: mongodb://docs/articles
      to: az://lake/${tenant}/work/articles.parquet
      rows:
        query: '[{"$project": {"_id": 0, "path": 1, "author_id": 1, "tags": 1, "published": 1}}]'

  - name: join
    after: [unpack, articles]
    retry: { max_attempts: 3 }
    transfer:
      from: az://lake/${tenant}/work/pages/
      to: az://lake/${tenant}/documents/${run.date}.parquet
      files:
        extract: html
      rows:
        bad_rows: 10
        lookup:
          - { from: "az://lake/${tenant}/work/articles.parquet", by: path, take: [author_id, tags, published] }
          - { from: pg://crm/authors, by: author_id, take: author }
        drop: [author_id]

  - name: solr
    after: [join]
    retry: { max_attempts: 3 }
    transfer:
      from: az://lake/${tenant}/documents/${run.date}.parquet
      to: solr://solr/${tenant}
      verify: read_back
      rows:
        id: path

  - name: elasticsearch
    after: [join]
    retry: { max_attempts: 3 }
    transfer:
      from: az://lake/${tenant}/documents/${run.date}.parquet
      to: es://search/${tenant}-pages
      verify: read_back
      rows:
        id: path
