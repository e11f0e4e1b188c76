# Download an archive and extract it into a store.
apiVersion: berth/v1
kind: Job
name: unpack
tasks:
  - name: unpack
    transfer: { from: https://example.org/texts.zip, to: az://lake/texts/, files: { archive: unpack } }
