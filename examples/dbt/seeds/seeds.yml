seeds:
  - name: loans
    columns:
      - name: book_id
        data_tests:
          - relationships:
              arguments: { to: ref('books'), field: book_id }
