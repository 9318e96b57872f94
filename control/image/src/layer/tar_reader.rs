//! The entries of a tar stream, with GNU long names and PAX records.
//!
//! The `tar` crate decodes the headers. Its own iterator reads extension headers of any size into memory, and splits
//! PAX records at line feeds, which loses a file capability that has such a byte.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    str::FromStr,
};

use tar::{EntryType, Header};

/// Tar pads its output to a whole record, 10 KiB by default.
pub(crate) const MAX_TRAILER_BYTES: u64 = 16 << 20;
const BLOCK_BYTES: usize = 512;
/// Go's limit, so no builder writes more.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    File,
    Directory,
    Symlink,
    HardLink,
    Fifo,
    Device,
}

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

pub(crate) struct Entry {
    pub(crate) kind: EntryKind,
    pub(crate) path: Vec<u8>,
    pub(crate) link: Vec<u8>,
    pub(crate) size: u64,
    pub(crate) mode: u32,
    pub(crate) uid: u64,
    pub(crate) gid: u64,
    /// Seconds and nanoseconds.
    pub(crate) mtime: (i64, u32),
    records: Records,
}

impl Entry {
    fn new(header: &Header, mut records: Records) -> io::Result<Self> {
        let path = records.remove(&b"path"[..]);
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let link = records.remove(&b"linkpath"[..]);
        let link = link.or_else(|| Some(header.link_name_bytes()?.into_owned()));
        let is_sparse = records.keys().any(|key| key.starts_with(b"GNU.sparse."));
        let kind = match header.entry_type() {
            EntryType::Regular if path.ends_with(b"/") => EntryKind::Directory,
            EntryType::Regular | EntryType::Continuous if !is_sparse => EntryKind::File,
            EntryType::Directory => EntryKind::Directory,
            EntryType::Symlink => EntryKind::Symlink,
            EntryType::Link => EntryKind::HardLink,
            EntryType::Fifo => EntryKind::Fifo,
            EntryType::Char | EntryType::Block => EntryKind::Device,
            _ => {
                return Err(io::Error::other(format!(
                    "`{}` is a sparse file or of an unknown type: make the tar without --sparse",
                    String::from_utf8_lossy(&path)
                )));
            }
        };
        let record = |key: &str| records.get(key.as_bytes());
        let numeric = |key| record(key).and_then(|value| number(value));
        let mtime = record("mtime").and_then(|value| timestamp(value));
        let seconds = header.mtime().ok().and_then(|it| it.try_into().ok());
        Ok(Self {
            size: match kind {
                EntryKind::File => numeric("size").map_or_else(|| header.entry_size(), Ok)?,
                _ => 0,
            },
            // Some writers leave these fields blank.
            mode: header.mode().unwrap_or(0) & 0o7777,
            uid: numeric("uid").or(header.uid().ok()).unwrap_or(0),
            gid: numeric("gid").or(header.gid().ok()).unwrap_or(0),
            mtime: mtime.unwrap_or((seconds.unwrap_or(0), 0)),
            link: link.unwrap_or_default(),
            kind,
            path,
            records,
        })
    }

    /// Names and values of the extended attributes.
    pub(crate) fn xattrs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let records = self.records.iter();
        records.filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?, &value[..])))
    }
}

fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn timestamp(text: &[u8]) -> Option<(i64, u32)> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok()?;
    Some((seconds.parse().ok()?, nanoseconds))
}

/// Splits off one record, `LENGTH KEY=VALUE\n`, where the length counts all of it.
fn split_record(bytes: &[u8]) -> Option<[&[u8]; 3]> {
    let space = bytes.iter().position(|byte| *byte == b' ')?;
    let (record, rest) = bytes.split_at_checked(number(&bytes[..space])?)?;
    let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    Some([&pair[..equals], &pair[equals + 1..], rest])
}

/// Reading from it gives the content of the current entry.
pub(crate) struct TarReader<R> {
    source: R,
    content_bytes: u64,
    padding_bytes: u64,
}

impl<R: Read> TarReader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self {
            source,
            content_bytes: 0,
            padding_bytes: 0,
        }
    }

    pub(crate) fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut records = Records::new();
        let mut extension_bytes = 0_u64;
        while let Some(header) = self.next_header()? {
            let key: Option<&[u8]> = match header.entry_type() {
                EntryType::GNULongName => Some(b"path"),
                EntryType::GNULongLink => Some(b"linkpath"),
                EntryType::XHeader | EntryType::XGlobalHeader => None,
                _ => {
                    let entry = Entry::new(&header, records)?;
                    self.begin(entry.size);
                    return Ok(Some(entry));
                }
            };
            let size = header.entry_size()?;
            extension_bytes = extension_bytes.saturating_add(size.max(1));
            if extension_bytes > MAX_EXTENSION_BYTES {
                return Err(io::Error::other("a tar header is larger than 1 MiB"));
            }
            self.begin(size);
            let mut content = Vec::new();
            self.read_to_end(&mut content)?;
            if let Some(key) = key {
                let name = content.split(|byte| *byte == 0).next().unwrap_or_default();
                records.insert(key.to_vec(), name.to_vec());
            } else if header.entry_type() == EntryType::XHeader {
                let mut rest = &content[..];
                while !rest.is_empty() {
                    let malformed = || io::Error::other("a PAX record is malformed");
                    let [key, value, after] = split_record(rest).ok_or_else(malformed)?;
                    records.insert(key.to_vec(), value.to_vec());
                    rest = after;
                }
            }
        }
        Ok(None)
    }

    fn begin(&mut self, size: u64) {
        self.content_bytes = size;
        self.padding_bytes = size.wrapping_neg() % BLOCK_BYTES as u64;
    }

    /// The stream may end without padding or end marker, as the layers of umoci do.
    fn next_header(&mut self) -> io::Result<Option<Header>> {
        io::copy(self, &mut io::sink())?;
        let mut padding = self.source.by_ref().take(self.padding_bytes);
        io::copy(&mut padding, &mut io::sink())?;
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let mut next = self.source.by_ref().take(BLOCK_BYTES as u64);
        next.read_to_end(&mut block)?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if block.len() == BLOCK_BYTES {
            let mut header = Header::from_byte_slice(&block).clone();
            let stated = header.cksum().ok();
            header.set_cksum();
            if stated == header.cksum().ok() {
                return Ok(Some(header));
            }
        }
        Err(io::Error::other("it is not a tar archive, or is damaged"))
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.content_bytes == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let count = self.source.by_ref().take(self.content_bytes).read(buffer)?;
        if count == 0 {
            return Err(io::Error::other("the tar archive is cut off"));
        }
        self.content_bytes -= count as u64;
        Ok(count)
    }
}
