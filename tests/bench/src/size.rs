/// How much a benchmark does. The limits are made for the full size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    Full,
    /// A part of it, for `berth-bench all`.
    Short,
}

impl Size {
    /// Returns the first value at full size, and the second one in the short form.
    pub(crate) fn pick<T>(self, full: T, short: T) -> T {
        match self {
            Size::Full => full,
            Size::Short => short,
        }
    }
}
