//! The user that an instance runs as. The agent resolves it, and the launcher switches to it.

use std::{
    collections::BTreeMap,
    ffi::CString,
    io,
    os::{
        fd::AsFd,
        unix::fs::{chown, fchown},
    },
    path::Path,
};

use nix::unistd::{Gid, Group, Uid, User, getgrouplist, setgid, setgroups, setuid};
use serde::{Deserialize, Serialize};

use super::volumes::Owner;

/// A user and the groups that it is in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    /// `HOME`, `USER` and `LOGNAME`, where the machine knows the user.
    env: BTreeMap<String, String>,
}

impl Account {
    /// Resolves a goal file's user: a name or UID, optionally with `:group`. An unknown UID gets the GID of the same
    /// number.
    ///
    /// # Errors
    /// If the host does not know the user or group.
    pub(super) fn find(text: &str) -> Result<Self, String> {
        let (name, group) = match text.split_once(':') {
            Some((name, group)) => (name, Some(group)),
            None => (text, None),
        };
        let lookup = |error| format!("user: failed to look up {text:?}: {error}");
        let user = match name.parse() {
            Ok(uid) => User::from_uid(Uid::from_raw(uid)),
            Err(_) => User::from_name(name),
        };
        let user = user.map_err(lookup)?;
        let uid = user.as_ref().map(|user| user.uid.as_raw());
        let Some(uid) = uid.or_else(|| name.parse().ok()) else {
            return Err(format!(
                "user: this machine has no user {name:?}: add it there, or give its number"
            ));
        };
        let gid = match group.map(|group| (group, group.parse())) {
            None => user.as_ref().map_or(uid, |user| user.gid.as_raw()),
            Some((_, Ok(gid))) => gid,
            Some((name, Err(_))) => match Group::from_name(name).map_err(lookup)? {
                Some(group) => group.gid.as_raw(),
                None => {
                    return Err(format!(
                        "user: this machine has no group {name:?}: add it there, or give its number"
                    ));
                }
            },
        };
        let mut groups = vec![gid];
        let mut env = BTreeMap::new();
        if let Some(user) = user {
            let name = CString::new(user.name.clone()).map_err(|error| error.to_string())?;
            let found = getgrouplist(&name, Gid::from_raw(gid)).map_err(lookup)?;
            groups = found.into_iter().map(Gid::as_raw).collect();
            let home = user.dir.to_string_lossy().into_owned();
            env = BTreeMap::from([
                ("HOME".to_owned(), home),
                ("USER".to_owned(), user.name.clone()),
                ("LOGNAME".to_owned(), user.name),
            ]);
        }
        Ok(Self {
            uid,
            gid,
            groups,
            env,
        })
    }

    /// The user's environment variables.
    pub(super) fn env(&self) -> &BTreeMap<String, String> {
        &self.env
    }

    pub(super) fn owner(&self) -> Owner {
        let (uid, gid) = (self.uid, self.gid);
        Owner { uid, gid }
    }

    /// Makes the user the owner of a path.
    pub(super) fn chown(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.uid), Some(self.gid))
    }

    /// Makes the user the owner of an open file.
    pub(super) fn chown_fd(&self, file: impl AsFd) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))
    }

    /// Permanently switches the calling process, which must be single-threaded, to this user.
    pub(super) fn switch_to(&self) -> io::Result<()> {
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        setgid(Gid::from_raw(self.gid))?;
        Ok(setuid(Uid::from_raw(self.uid))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_found_by_name_and_number_with_its_groups() {
        let root = Account::find("root").unwrap();
        assert_eq!((root.uid, root.gid), (0, 0));
        assert_eq!(root.env["HOME"], "/root");
        assert_eq!(Account::find("0").unwrap(), root);
        let other = Account::find("root:7").unwrap();
        assert_eq!((other.uid, other.gid), (0, 7));
        assert!(other.groups.contains(&7));
        let number = Account::find("123456").unwrap();
        assert_eq!(
            (number.uid, number.gid, number.groups),
            (123_456, 123_456, vec![123_456])
        );
    }

    #[test]
    fn an_unknown_user_is_named_with_the_way_out() {
        for (text, name) in [
            ("nobody-here", "user \"nobody-here\""),
            ("root:no-such", "group \"no-such\""),
        ] {
            let error = Account::find(text).unwrap_err();
            for part in ["user: ", name, "add it"] {
                assert!(error.contains(part), "{part} is not in: {error}");
            }
        }
    }
}
