//! Tells the arguments of `backup` that are paths from those that are URLs.

use std::path::Path;

use raft_kv::backups::Location;

use crate::failure::Failure;

/// The location of a path or a URL. Makes no request.
pub fn location(argument: &Path) -> Result<Location, Failure> {
    let is_scheme =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric());
    let url = argument.to_str().and_then(|text| text.split_once("://"));
    match url.filter(|(scheme, _)| is_scheme(scheme)) {
        None => Ok(argument.into()),
        #[cfg(feature = "cloud-storage")]
        Some((scheme, rest)) => super::object_storage::object(scheme, rest),
        #[cfg(not(feature = "cloud-storage"))]
        Some(_) => Err(Failure::missing_feature("cloud-storage")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_never_taken_for_a_path() {
        for path in ["nightly.rkb", "/backup/s3:/a", "./s3://bucket/a"] {
            assert_eq!(location(Path::new(path)), Ok(path.into()));
        }
        location(Path::new("ftp://bucket/a")).unwrap_err();
    }
}
