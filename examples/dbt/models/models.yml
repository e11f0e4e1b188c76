models:
  - name: book_loans
    columns:
      - name: book_id
        data_tests: [unique]

unit_tests:
  - name: adds_the_books_of_a_genre
    model: genre_loans
    given:
      - input: ref('book_loans')
        rows: [{ genre: poetry, days: 2 }, { genre: poetry, days: 3 }]
    expect:
      rows: [{ genre: poetry, days: 5 }]
