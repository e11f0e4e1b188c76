select genre, sum(days) as days from {{ ref('book_loans') }} group by genre
