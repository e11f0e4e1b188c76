select book_id, genre, sum(days) as days
from {{ ref('returned_loans') }}
join {{ ref('books') }} using (book_id)
group by book_id, genre
