//! Update masks (AIP-134), with which a command changes only what its flags mention.

/// Takes the path of each field and whether its flag was given, and returns the paths of the mask.
pub(crate) fn paths<const N: usize>(fields: [(&str, bool); N]) -> Vec<String> {
    let given = fields.into_iter().filter(|(_, is_given)| *is_given);
    given.map(|(path, _)| path.to_owned()).collect()
}
