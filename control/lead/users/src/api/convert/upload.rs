//! The files of a request, as the only file system that a conversion sees.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Component, Path, PathBuf},
};

use control_api::http::SourceFile;
use weft_import::{Entry, Host};
use weft_lead_access::problem::Refusal;

const MAX_FILES: usize = 256;
const MAX_NAME_BYTES: usize = 512;
/// The imaginary folder of the files. An application with no other name is called after it.
const FOLDER: &str = "/uploaded";

pub(super) struct Upload<'a> {
    texts: BTreeMap<PathBuf, &'a str>,
    /// The files that other files refer to.
    referenced: RefCell<BTreeSet<PathBuf>>,
}

pub(super) fn path_of(file: &SourceFile) -> PathBuf {
    Path::new(FOLDER).join(&file.name)
}

impl<'a> Upload<'a> {
    pub(super) fn new(files: &'a [SourceFile]) -> Result<Self, Refusal> {
        if !(1..=MAX_FILES).contains(&files.len()) {
            let error = format!("send 1 to {MAX_FILES} files");
            return Err(Refusal::field(
                "files",
                &format!("{} files", files.len()),
                error,
            ));
        }
        let mut texts = BTreeMap::new();
        for (at, file) in files.iter().enumerate() {
            let refuse =
                |error: &str| Refusal::field(&format!("files[{at}].name"), &file.name, error);
            let mut parts = Path::new(&file.name).components();
            let is_inside = parts.all(|it| matches!(it, Component::Normal(_) | Component::CurDir));
            if !is_inside || !(1..=MAX_NAME_BYTES).contains(&file.name.len()) {
                return Err(refuse(&format!(
                    "use a relative path of 1 to {MAX_NAME_BYTES} bytes, without \"..\""
                )));
            }
            if texts.insert(path_of(file), file.text.as_str()).is_some() {
                return Err(refuse("two files have this name: rename or remove one"));
            }
        }
        Ok(Self {
            texts,
            referenced: RefCell::default(),
        })
    }

    pub(super) fn is_referenced(&self, file: &SourceFile) -> bool {
        self.referenced.borrow().contains(&path_of(file))
    }
}

impl Host for Upload<'_> {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn read(&self, path: &Path, limit: usize) -> io::Result<Entry> {
        if let Some(text) = self.texts.get(path) {
            self.referenced.borrow_mut().insert(path.to_owned());
            return Ok(Entry::File {
                bytes: text.as_bytes()[..limit.min(text.len())].to_vec(),
                // A request carries no file modes.
                is_executable: text.starts_with("#!"),
                is_private: false,
            });
        }
        let inside = self
            .texts
            .keys()
            .filter_map(|it| it.strip_prefix(path).ok()?.iter().next()?.to_str());
        let names: BTreeSet<_> = inside.map(str::to_owned).collect();
        if names.is_empty() || !path.starts_with(FOLDER) {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "it is not among the uploaded files",
            ));
        }
        Ok(Entry::Folder(Vec::from_iter(names)))
    }
}
