//! Paginated lists.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};

use crate::client::Client;
use crate::error::Error;

/// The largest page that servers return. Methods that return a whole list request it.
pub(crate) const PAGE_SIZE_MAX: u32 = 1000;

/// A stream of list items that fetches pages on demand. It ends after the first error.
pub struct Pages<T>(BoxStream<'static, Result<T, Error>>);

/// The items of one page and the next page token, which is empty after the last page.
pub(crate) type Page<T> = (Vec<T>, String);

impl<T: Send + 'static> Pages<T> {
    /// Creates a stream that calls `fetch` with the client, the filter and each page token.
    pub(crate) fn new<Q, F, A>(client: &Client, filter: Q, fetch: F) -> Pages<T>
    where
        Q: Clone + Send + 'static,
        F: Fn(Client, Q, String) -> A + Send + 'static,
        A: Future<Output = Result<Page<T>, Error>> + Send + 'static,
    {
        let client = client.clone();

        // The stream's state is the next page token: empty for the first page, and `None` after the last.
        let pages = stream::try_unfold(Some(String::new()), move |token| {
            let page = token.map(|token| fetch(client.clone(), filter.clone(), token));
            async move {
                let Some(page) = page else { return Ok::<_, Error>(None) };
                let (items, next) = page.await?;
                let next_token = if next.is_empty() { None } else { Some(next) };
                Ok(Some((stream::iter(items).map(Ok), next_token)))
            }
        });
        Pages(pages.try_flatten().boxed())
    }

    /// Fetches all remaining items.
    ///
    /// # Errors
    /// Returns an error as soon as a page cannot be fetched.
    pub async fn collect(self) -> Result<Vec<T>, Error> {
        self.0.try_collect().await
    }
}

impl<T> Stream for Pages<T> {
    type Item = Result<T, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl<T> fmt::Debug for Pages<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pages")
    }
}
