//! The mesh's file-based certificate authority, behind `weft init` and `weft cert issue`.
//!
//! ```text
//!  DIR/ca.crt  DIR/ca.key (0600)  DIR/mesh.json          by init
//!  OUT/ca.crt  OUT/tls.crt  OUT/tls.key (0600)           by cert; replaced by renew
//!  OUT/issuer.crt  OUT/issuer.key (0600)                 by cert --issuer; replaced by renew
//!  OUT/backup.key (0600)                                 for a lead
//! ```
//!
//! The CA key leaves its folder only [encrypted](seal), for a new lead. Only [`rotation`] replaces certificates.
#![forbid(unsafe_code)]

mod ca;
mod error;
pub mod issuer;
pub mod rotation;
pub mod seal;

use std::{
    fs,
    net::{Ipv4Addr, Ipv6Addr},
    path::Path,
};

use ipnet::{Ipv4Net, Ipv6Net};
use rcgen::KeyPair;
use weft_identity::{Identity, Role, files};

pub use self::{
    ca::{Lifetime, MeshFile, random},
    error::AuthorityError,
};
use crate::{
    ca::{authority_params, check_label, check_role, refuse_existing, sign, sign_as, write_new},
    issuer::{CERTIFICATE, KEY, params},
};

/// The IPv4 space of a mesh unless its operator says otherwise.
pub const DEFAULT_PREFIX4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 16, 0, 0), 12);

/// The arguments of `weft init`.
#[derive(Clone, Debug)]
pub struct MeshOptions {
    /// The mesh's name.
    pub name: String,
    /// Its IPv4 space; `None` for none.
    pub prefix4: Option<Ipv4Net>,
    /// Its IPv6 prefix; `None` for a random one.
    pub prefix6: Option<Ipv6Net>,
}

impl MeshOptions {
    /// Checks them as [`init`] does, and writes nothing.
    ///
    /// # Errors
    /// If the name or a prefix is invalid.
    pub fn check(&self) -> Result<(), AuthorityError> {
        mesh(self).map(drop)
    }
}

/// Makes the CA and the mesh file in `dir`.
///
/// # Errors
/// If the options are invalid, or a file exists or cannot be written.
pub fn init(dir: &Path, options: &MeshOptions) -> Result<MeshFile, AuthorityError> {
    let mesh = mesh(options)?;
    let paths = ["ca.crt", "ca.key", "mesh.json"].map(|name| dir.join(name));
    refuse_existing(&paths)?;
    let failed = |source| AuthorityError::Certificate {
        dir: dir.to_owned(),
        source,
    };
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = authority_params(&mesh.name)
        .self_signed(&key)
        .map_err(failed)?;
    make_dir(dir)?;
    let [ca, ca_key, mesh_file] = &paths;
    write_new(ca_key, key.serialize_pem().as_bytes(), 0o600)?;
    write_new(ca, certificate.pem().as_bytes(), 0o644)?;
    let text = serde_json::to_string_pretty(&mesh).expect("a mesh file is plain data");
    write_new(mesh_file, format!("{text}\n").as_bytes(), 0o644)?;
    Ok(mesh)
}

/// Issues a certificate for `role` with the authority in `ca`, into `out`.
///
/// # Errors
/// When the role's names are no labels, the authority cannot be read, or a file exists or cannot be written.
pub fn issue(ca: &Path, role: Role, out: &Path) -> Result<Identity, AuthorityError> {
    issue_for(ca, role, out, Lifetime::Year)
}

/// Like [`issue`], with a choice of the lifetime.
///
/// # Errors
/// As [`issue`].
pub fn issue_for(
    ca: &Path,
    role: Role,
    out: &Path,
    lifetime: Lifetime,
) -> Result<Identity, AuthorityError> {
    check_role(&role)?;
    let mesh = MeshFile::load(&ca.join("mesh.json"))?.name;
    let identity = Identity { mesh, role };
    if let Some(path) = files::existing(out) {
        return Err(AuthorityError::Exists { path });
    }
    sign(ca, &identity, lifetime)?.create(out)?;
    if matches!(identity.role, Role::Lead { .. }) {
        seal::add_backup_key(ca, out)?;
    }
    Ok(identity)
}

/// Writes an intermediate CA for lead `name` into `out`, and the lead's own certificate if it is missing.
///
/// # Errors
/// When it may sign already, `out` is of somebody else, or a file cannot be written.
pub fn delegate(ca: &Path, name: &str, out: &Path) -> Result<Identity, AuthorityError> {
    delegate_for(ca, name, out, Lifetime::Year)
}

/// Like [`delegate`], with a choice of the lifetime.
///
/// # Errors
/// As [`delegate`].
pub fn delegate_for(
    ca: &Path,
    name: &str,
    out: &Path,
    lifetime: Lifetime,
) -> Result<Identity, AuthorityError> {
    check_label("name", name)?;
    let paths = [CERTIFICATE, KEY].map(|file| out.join(file));
    refuse_existing(&paths)?;
    let role = Role::Lead {
        name: name.to_owned(),
    };
    let identity = if files::existing(out).is_some() {
        rotation::holder(ca, out)?
    } else {
        issue_for(ca, role.clone(), out, lifetime)?
    };
    if identity.role != role {
        return Err(AuthorityError::OtherHolder {
            path: out.join("tls.crt"),
            found: identity.to_string(),
            name: name.to_owned(),
        });
    }
    let (certificate, key) = sign_as(ca, params(&identity, lifetime))?;
    let [certificate_path, key_path] = &paths;
    write_new(key_path, key.as_bytes(), 0o600)?;
    write_new(certificate_path, certificate.as_bytes(), 0o644)?;
    Ok(identity)
}

fn mesh(options: &MeshOptions) -> Result<MeshFile, AuthorityError> {
    check_label("mesh", &options.name)?;
    if let Some(prefix4) = options.prefix4 {
        check_prefix4(prefix4)?;
    }
    let prefix6 = match options.prefix6 {
        Some(prefix6) => check_prefix6(prefix6)?,
        None => random_prefix6()?,
    };
    Ok(MeshFile {
        name: options.name.clone(),
        prefix6,
        prefix4: options.prefix4,
        seed: u64::from_be_bytes(random()?),
    })
}

/// RFC 4193, section 3.2: fd, then 40 random bits.
fn random_prefix6() -> Result<Ipv6Net, AuthorityError> {
    let [a, b, c, d, e] = random()?;
    let mut octets = [0; 16];
    octets[..6].copy_from_slice(&[0xfd, a, b, c, d, e]);
    Ok(Ipv6Net::new_assert(Ipv6Addr::from(octets), 48))
}

fn check_prefix6(prefix: Ipv6Net) -> Result<Ipv6Net, AuthorityError> {
    let refuse = |problem| AuthorityError::Prefix {
        field: "prefix6",
        value: prefix.to_string(),
        problem,
    };
    if prefix.addr().octets()[0] != 0xfd {
        return Err(refuse(
            "is not a ULA prefix: use one in fd00::/8 (RFC 4193)",
        ));
    }
    if prefix.prefix_len() != 48 || prefix.trunc() != prefix {
        return Err(refuse("is not a /48: the last 80 bits must be 0"));
    }
    Ok(prefix)
}

fn check_prefix4(prefix: Ipv4Net) -> Result<(), AuthorityError> {
    let refuse = |problem| AuthorityError::Prefix {
        field: "prefix4",
        value: prefix.to_string(),
        problem,
    };
    if !(12..=16).contains(&prefix.prefix_len()) {
        return Err(refuse("is not a /12 to /16: use one like 10.16.0.0/12"));
    }
    if prefix.trunc() != prefix {
        return Err(refuse("has host bits set beyond the prefix length"));
    }
    Ok(())
}

fn make_dir(dir: &Path) -> Result<(), AuthorityError> {
    fs::create_dir_all(dir).map_err(|source| AuthorityError::File {
        action: "make",
        path: dir.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use weft_identity::{Access, Credentials};

    use super::*;

    fn options(name: &str) -> MeshOptions {
        MeshOptions {
            name: name.to_owned(),
            prefix4: Some(DEFAULT_PREFIX4),
            prefix6: None,
        }
    }

    #[test]
    fn an_issued_certificate_is_its_role_and_serves_both_sides_of_tls() {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        let mesh = init(&ca, &options("demo")).unwrap();
        assert_eq!(MeshFile::load(&ca.join("mesh.json")).unwrap(), mesh);
        let out = dir.path().join("edge");
        let role = Role::Agent {
            cluster: "edge".to_owned(),
        };
        issue(&ca, role.clone(), &out).unwrap();
        let credentials = Credentials::load(&out).unwrap();
        assert_eq!(credentials.identity.to_string(), "weft://demo/agent/edge");
        credentials.server(&[b"h2"]).unwrap();
        credentials.client(&[b"h2"], |_| true).unwrap();
        let mode = fs::metadata(ca.join("ca.key"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), &options("demo")).unwrap();
        let before = fs::read(dir.path().join("ca.key")).unwrap();
        assert!(matches!(
            init(dir.path(), &options("demo")),
            Err(AuthorityError::Exists { .. })
        ));
        assert_eq!(fs::read(dir.path().join("ca.key")).unwrap(), before);
        let user = || Role::User {
            name: "ann".to_owned(),
            access: Access::Viewer,
        };
        let out = dir.path().join("ann");
        issue(dir.path(), user(), &out).unwrap();
        assert!(matches!(
            issue(dir.path(), user(), &out),
            Err(AuthorityError::Exists { .. })
        ));
    }

    #[test]
    fn two_meshes_differ_in_prefix_and_seed() {
        let [a, b] = [(); 2].map(|()| mesh(&options("m")).unwrap());
        assert_ne!((a.prefix6, a.seed), (b.prefix6, b.seed));
        assert_eq!(a.prefix6.prefix_len(), 48);
        assert_eq!(a.prefix6.addr().octets()[0], 0xfd);
    }

    #[test]
    fn a_bad_option_is_refused_with_its_field() {
        let cases: [(&str, Option<&str>, Option<&str>, &str); 6] = [
            ("Demo", None, None, "mesh: \"Demo\""),
            ("m", Some("10.16.0.0/20"), None, "prefix4: 10.16.0.0/20"),
            ("m", Some("10.17.0.0/12"), None, "prefix4: 10.17.0.0/12"),
            ("m", None, Some("2001:db8::/48"), "prefix6: 2001:db8::/48"),
            ("m", None, Some("fd00::/32"), "prefix6: fd00::/32"),
            ("m", None, Some("fd00::1/48"), "prefix6: fd00::1/48"),
        ];
        for (name, prefix4, prefix6, start) in cases {
            let options = MeshOptions {
                name: name.to_owned(),
                prefix4: prefix4.map(|text| text.parse().unwrap()),
                prefix6: prefix6.map(|text| text.parse().unwrap()),
            };
            let error = mesh(&options).unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
