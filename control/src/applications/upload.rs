//! The folders and images that go to the leads beside a goal, and `weft image push`.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, BufWriter, IsTerminal, Read, Seek, Write, stdin},
    path::{Path, PathBuf},
    rc::Rc,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use control_api::{
    call::{ImagePush, MAX_UPLOAD_BYTES},
    http::Changed,
};
use control_model::{
    goal::{self, Application, image_objection, is_digest},
    name::Name,
};
use weft_image::{
    archive::{self, UPLOAD_ROOT},
    format_size,
};
use weft_import::Build;

use super::{builder::Builder, call, goals::File};
use crate::{
    client::{ApiRequest, Leads},
    terminal::Progress,
    user::Common,
};

/// The digits of a digest in the tag of a built image.
const TAG_DIGITS: usize = 12;

/// `/tmp` is often in memory.
fn temp_dir() -> PathBuf {
    let on_disk = Path::new("/var/tmp");
    match env::var_os("TMPDIR").is_none() && on_disk.is_dir() {
        true => on_disk.to_owned(),
        false => env::temp_dir(),
    }
}

fn no_room() -> String {
    format!(
        "failed to write a temporary file in {}: make room, or set TMPDIR",
        temp_dir().display()
    )
}

/// A temporary file without a name, so that an interruption leaves nothing.
pub(super) struct Spool {
    file: fs::File,
    bytes: u64,
}

impl Spool {
    pub(super) fn new() -> anyhow::Result<Self> {
        let file = tempfile::tempfile_in(temp_dir()).with_context(no_room)?;
        Ok(Self { file, bytes: 0 })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The file from its start. Only the latest reader works.
    pub(super) fn reader(&self) -> io::Result<fs::File> {
        let mut file = self.file.try_clone()?;
        file.rewind().map(|()| file)
    }

    /// Packs `path` as `name`.
    pub(super) fn of_files(path: &Path, name: &Path, is_upload: bool) -> anyhow::Result<Self> {
        let mut spool = Self::new()?;
        match archive::pack(path, name, is_upload, BufWriter::new(&mut spool)) {
            Ok(None) => Ok(spool),
            Ok(Some(file)) => bail!(
                "{} changed while it was read: stop the program that writes it",
                file.display()
            ),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                bail!("{error}: run this as a user who can read it, as with sudo -E")
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes + bytes.len() as u64 > MAX_UPLOAD_BYTES {
            let limit = format_size(MAX_UPLOAD_BYTES);
            return Err(io::Error::other(format!(
                "the archive is larger than the limit of {limit}: copy the files to a host, and mount them there by their absolute path"
            )));
        }
        let count = self
            .file
            .write(bytes)
            .map_err(|error| io::Error::other(format!("{error}; {}", no_room())))?;
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Archive {
    spool: Spool,
    pub(super) digest: String,
}

impl Archive {
    fn new(spool: Spool) -> anyhow::Result<Self> {
        Ok(Self {
            digest: archive::digest(spool.reader()?)?,
            spool,
        })
    }

    fn of_folder(path: &Path) -> anyhow::Result<Self> {
        let (mut name, metadata) = (PathBuf::from(UPLOAD_ROOT), fs::metadata(path)?);
        ensure!(
            metadata.is_dir() || metadata.is_file(),
            "it is neither a file nor a folder"
        );
        name.extend(path.file_name().filter(|_| metadata.is_file()));
        Self::new(Spool::of_files(path, &name, true)?)
    }

    pub(super) fn of_image(source: impl Read) -> anyhow::Result<Self> {
        let mut spool = Spool::new()?;
        archive::repack(source, BufWriter::new(&mut spool))?;
        Self::new(spool)
    }
}

pub(crate) struct Upload {
    namespace: Name,
    archive: Rc<Archive>,
    /// The folder's path or the image's name.
    name: String,
    is_image: bool,
}

impl Upload {
    /// Returns once the leads have it.
    pub(crate) fn send(&self, leads: &Leads) -> anyhow::Result<Option<Changed>> {
        let Archive { spool, digest } = &*self.archive;
        let path = format!(
            "/v1/uploads/{}/{digest}?bytes={}",
            self.namespace, spool.bytes
        );
        let progress = Progress::new();
        let start = || {
            eprintln!("uploading {} ({})", self.name, format_size(spool.bytes));
            progress.start(format!("uploading {}", self.name), Some(spool.bytes));
            spool.reader().map(|it| progress.counted(it))
        };
        let sent = call::upload(leads, &path, start);
        sent.with_context(|| format!("failed to upload {}", self.name))?;
        let named = self
            .is_image
            .then(|| name_image(leads, &self.namespace, &self.name, Some(digest)));
        named.transpose()
    }
}

fn name_image(
    leads: &Leads,
    namespace: &Name,
    name: &str,
    digest: Option<&String>,
) -> anyhow::Result<Changed> {
    let (path, push) = (
        format!("/v1/images/{namespace}"),
        ImagePush {
            name: name.to_owned(),
            digest: digest.cloned(),
        },
    );
    leads.ask(&ApiRequest::post(&path).json(&push)?)
}

/// Packs the folders that the files name, builds their images, and puts the digests into the goals.
pub(crate) fn pack(files: &mut [File], may_build: bool) -> anyhow::Result<Vec<Upload>> {
    let (mut uploads, mut packed) = (
        Vec::<Upload>::new(),
        BTreeMap::<PathBuf, Rc<Archive>>::new(),
    );
    for file in files
        .iter_mut()
        .filter(|it| it.text.contains("upload") || !it.builds.is_empty())
    {
        // The leads report the errors of a file that does not parse.
        let mut goals = goal::parse(&file.text).unwrap_or_default();
        let before = goals.clone();
        for goal in &mut goals {
            let volumes = goal
                .services
                .values_mut()
                .flat_map(|it| &mut it.runtime.volumes);
            for field in volumes
                .filter_map(|it| it.upload.as_mut())
                .filter(|it| !is_digest(it))
            {
                let path: PathBuf = file.folder.join(&field).components().collect();
                let (name, namespace) = (path.display().to_string(), goal.name.namespace.clone());
                let archive = match packed.get(&path) {
                    Some(known) => known.clone(),
                    None => Archive::of_folder(&path)
                        .with_context(|| format!("{}: failed to pack {name}", file.name))?
                        .into(),
                };
                field.clone_from(&archive.digest);
                packed.insert(path, archive.clone());
                if !uploads
                    .iter()
                    .any(|it| (&it.namespace, &it.name) == (&namespace, &name))
                {
                    uploads.push(Upload {
                        namespace,
                        archive,
                        name,
                        is_image: false,
                    });
                }
            }
            for build in &file.builds {
                match may_build {
                    true => uploads.extend(build_image(build, goal).with_context(|| {
                        format!("failed to build the image of {}", build.service)
                    })?),
                    false => eprintln!(
                        "note: the image of {} is not built, so it may wrongly count as changed",
                        build.service
                    ),
                }
            }
        }
        if goals != before {
            file.text = Vec::from_iter(goals.iter().map(weft_import::write)).join("---\n");
        }
    }
    Ok(uploads)
}

/// The image gets a tag from its digest, so a new build is a new version of each service that names it.
fn build_image(build: &Build, goal: &mut Application) -> anyhow::Result<Option<Upload>> {
    let Some(builder) = Builder::find() else {
        ensure!(
            build.is_named,
            "no docker, podman or buildah works here: install or start one, or name a finished image in the file"
        );
        eprintln!(
            "warning: no docker, podman or buildah works here, so {} is not built: a registry or the nodes must have it",
            build.image
        );
        return Ok(None);
    };
    let archive = builder.build(build)?;
    let digits: String = archive
        .digest
        .chars()
        .skip_while(|it| *it != ':')
        .skip(1)
        .take(TAG_DIGITS)
        .collect();
    let name = format!("{}/{}:{digits}", goal.name.name, build.service);
    for (own, service) in &mut goal.services {
        if *own == build.service || service.image.as_ref() == Some(&build.image) {
            service.image = Some(name.clone());
        }
    }
    Ok(Some(Upload {
        namespace: goal.name.namespace.clone(),
        archive: archive.into(),
        name,
        is_image: true,
    }))
}

#[derive(Debug, Args)]
pub(crate) struct Push {
    /// The name that goal files use; without --file, also its name in docker, podman or buildah.
    #[arg(value_name = "NAME:TAG")]
    name: String,
    /// An OCI archive or the output of docker save: plain, gzip or zstd; - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The namespace whose services can use it.
    #[arg(short, long, default_value = "default")]
    namespace: Name,
    /// Forget the pushed image, so that a registry has the name again.
    #[arg(long, conflicts_with = "file")]
    remove: bool,
    #[command(flatten)]
    common: Common,
}

impl Push {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Self {
            name,
            namespace,
            common,
            ..
        } = self;
        if let Some(way_out) = image_objection(&name) {
            bail!("{name:?} is not the name of an image: {way_out}");
        }
        if self.remove {
            let answer = name_image(&common.leads, &namespace, &name, None)?;
            return common.write(&answer, |_| {
                format!("{name} is pulled from a registry again")
            });
        }
        let archive = match &self.file {
            Some(file) => Archive::of_image(open_archive(file)?).with_context(|| format!("failed to read an image from {}", file.display()))?,
            None => Builder::with_image(&name)
                .with_context(|| format!("no docker, podman or buildah here has {name}: build it, or pass its archive with --file"))?
                .save(&name)?,
        };
        let upload = Upload {
            namespace,
            archive: archive.into(),
            name,
            is_image: true,
        };
        let Upload {
            name, namespace, ..
        } = &upload;
        let sent = super::fleet::noting_revisions(&common.leads, || upload.send(&common.leads))?;
        common.write(&sent, |_| format!("{name} is pushed to namespace {namespace}; outside fleets, a service that runs it already keeps its image until weft restart"))
    }
}

pub(crate) fn open_archive(file: &Path) -> anyhow::Result<Box<dyn Read>> {
    if file == Path::new("-") {
        ensure!(
            !stdin().is_terminal(),
            "standard input is a terminal: pipe an archive into it, or name a file"
        );
        return Ok(Box::new(stdin()));
    }
    let opened =
        fs::File::open(file).with_context(|| format!("failed to open {}", file.display()))?;
    Ok(Box::new(opened))
}
