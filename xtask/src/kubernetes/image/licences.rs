//! The copyright files and licence texts that Weft's image carries, at Debian's paths.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result};

use crate::{arch::Arch, package};

/// Debian's copyright files refer to the texts in this folder.
const STANDARD_TEXTS: &str = "usr/share/common-licenses";
/// This machine's packages of which the image has files. Their builds for other platforms have the same terms.
const PACKAGES: [&str; 3] = ["ca-certificates", "libc6", "libgcc-s1"];

/// Contents by path in the image.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// `busybox` is the program in its unpacked package.
pub(super) fn files(arch: Arch, busybox: &Path) -> Result<Files> {
    let mut files = of_debian(Path::new("/"), busybox)?;
    let own = package::copyright(&package::PROGRAMS, arch)?;
    files.insert(copyright_path("weft"), own.into_bytes());
    Ok(files)
}

fn of_debian(root: &Path, busybox: &Path) -> Result<Files> {
    let notice = copyright_path("busybox-static");
    let unpacked = busybox.ancestors().find(|it| it.join(&notice).exists());
    let unpacked = unpacked.with_context(|| format!("{} has no {notice}", busybox.display()))?;
    let mut sources = vec![(unpacked, notice)];
    sources.extend(PACKAGES.map(|it| (root, copyright_path(it))));
    let texts = fs::read_dir(root.join(STANDARD_TEXTS));
    for text in texts.with_context(|| format!("failed to list /{STANDARD_TEXTS}"))? {
        let name = text?.file_name();
        sources.push((root, format!("{STANDARD_TEXTS}/{}", name.display())));
    }
    let read = |(root, path): (&Path, String)| {
        let content = fs::read(root.join(&path)).with_context(|| {
            format!("failed to read /{path}, which the image must carry: reinstall its package")
        })?;
        Ok((path, content))
    };
    sources.into_iter().map(read).collect()
}

fn copyright_path(package: &str) -> String {
    format!("usr/share/doc/{package}/copyright")
}

#[cfg(test)]
mod tests {
    use std::{env, process};

    use super::*;

    #[test]
    fn each_package_brings_its_copyright_file_and_a_missing_one_is_an_error() {
        let root = env::temp_dir().join(format!("weft-licences-{}", process::id()));
        let busybox_notice = format!("cache/{}", copyright_path("busybox-static"));
        let others = [busybox_notice.clone(), format!("{STANDARD_TEXTS}/GPL-2")];
        for path in PACKAGES.map(copyright_path).iter().chain(&others) {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), path).unwrap();
        }
        let busybox = root.join("cache/usr/bin/busybox");
        let files = of_debian(&root, &busybox).unwrap();
        fs::remove_file(root.join(copyright_path("libc6"))).unwrap();
        let error = of_debian(&root, &busybox).unwrap_err().to_string();
        fs::remove_dir_all(root).unwrap();
        assert_eq!(files.len(), 5);
        let notice = &files["usr/share/doc/busybox-static/copyright"];
        assert_eq!(notice, busybox_notice.as_bytes());
        assert!(error.contains("/usr/share/doc/libc6/copyright"), "{error}");
    }
}
