//! Renders the images of a run or a service.

use berth_client::api::ImageView;

/// Maximum number of images in text output.
const IMAGES_SHOWN: usize = 10;

/// Returns the labels and values that describe images. Those with a warning or a new digest come first.
pub(super) fn fields(images: &[ImageView]) -> Vec<(&'static str, String)> {
    let mut shown = Vec::from_iter(images);
    shown.sort_by_key(|image| image.warning.is_empty() && image.previous_digest.is_empty());

    let mut fields = Vec::new();
    for image in shown.into_iter().take(IMAGES_SHOWN) {
        let runtimes: Vec<String> = image.runtimes().map(|runtime| runtime.to_string()).collect();
        fields.extend([
            ("image", image.name.clone()),
            ("digest", image.digest.clone()),
            ("changed from", image.previous_digest.clone()),
            ("runtime", runtimes.join(", ")),
            ("warning", image.warning.clone()),
        ]);
    }
    if images.len() > IMAGES_SHOWN {
        fields.push(("image", format!("and {} more, which `-o json` lists", images.len() - IMAGES_SHOWN)));
    }
    fields
}

/// Describes each image whose digest differs between two views of a service.
pub(crate) fn changes(before: &[ImageView], after: &[ImageView]) -> Vec<String> {
    let describe = |new: &ImageView| {
        let old = before.iter().find(|old| old.name == new.name && old.digest != new.digest)?;
        Some(format!("image {} changed from {} to {}", new.name, old.digest, new.digest))
    };
    after.iter().filter_map(describe).collect()
}
