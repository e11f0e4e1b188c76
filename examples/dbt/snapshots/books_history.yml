snapshots:
  - name: books_history
    relation: ref('books')
    config: { unique_key: book_id, strategy: timestamp, updated_at: updated_at }
