# Nightly pipeline: cleans web pages from a directory and an archive in parallel, joins them with a table, and indexes them.
#
#   pages, more --> split --> clean[0], clean[1], ... --> index
#   authors ------------------^
#
# Requires three connections: `berth connection set lake --account ...`, `crm --kind pg` and `search --kind es`.
# Interrupted tasks resume, and searches see the old documents until the new ones are complete.
apiVersion: berth/v1
kind: Job
name: search
schedule: { cron: "30 2 * * *", timezone: Europe/Berlin }
tasks:
  - name: pages
    transfer: { from: "az://lake/web/pages/", to: "${run.dir}/pages/", include: "*.html" }

  - name: more
    transfer: { from: "az://lake/web/more.zip", to: "${run.dir}/more/", include: "*.html", files: { archive: unpack } }

  - name: authors
    transfer: { from: "pg://crm/public.authors", to: "${run.dir}/authors.csv" }

  - name: split
    after: [pages, more]
    exec: { command: ["sh", "${spec.dir}/search/split.sh", "${run.dir}"] }

  - name: clean
    after: [split, authors]
    for_each: "${tasks.split.outputs.parts}"
    exec: { command: ["sh", "${spec.dir}/search/clean.sh", "${run.dir}", "${task.value}"] }

  - name: index
    after: [clean]
    trigger_rule: none_failed   # an empty array is skipped, but a night without pages should fail the postcondition
    transfer: { from: "${run.dir}/clean/", to: "es://search/pages", rows: { id: path } }
    postconditions: { exists: "${run.dir}/clean/", min_count: 1 }
