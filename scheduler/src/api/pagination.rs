//! Pagination of lists. A page token holds the key of the next item, so any member can continue the list.

const SIZE_MAX: usize = 1_000;
/// The size of a page if the client gives none.
const SIZE: usize = 100;

/// The requested size, within the limits.
pub(super) fn size(asked: u32) -> usize {
    match usize::try_from(asked).unwrap_or(SIZE_MAX) {
        0 => SIZE,
        asked => asked.min(SIZE_MAX),
    }
}

/// Renders the first `size` items. Also returns the token of the next item; empty if there is none.
pub(super) fn cut<T, R>(
    items: impl Iterator<Item = T>,
    size: usize,
    render: impl Fn(&T) -> R,
    token: impl Fn(&T) -> String,
) -> (Vec<R>, String) {
    let mut items = items;
    let page = items.by_ref().take(size).map(|item| render(&item)).collect();
    (page, items.next().as_ref().map(token).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_follow_each_other_without_gap_or_repetition() {
        let all: Vec<u32> = (0..25).collect();
        let (mut seen, mut token) = (Vec::new(), String::new());
        loop {
            let from: u32 = token.parse().unwrap_or(0);
            let (page, next) = cut(all.iter().copied().filter(|n| *n >= from), 10, |n| *n, u32::to_string);
            seen.extend(page);
            token = next;
            if token.is_empty() {
                break;
            }
        }
        assert_eq!(seen, all);
    }

    #[test]
    fn a_page_has_a_size_within_bounds() {
        assert_eq!((size(0), size(7), size(5000)), (100, 7, 1000));
    }
}
