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

/// The limit of supplementary groups that an image can give its user.
const MAX_GROUPS: usize = 1024;

/// A user and the groups that it is in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Account {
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
    pub(crate) fn find(text: &str) -> Result<Self, String> {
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

    /// Resolves a user in an image's `/etc/passwd` and `/etc/group`, by Docker's rules: an unknown UID gets GID 0, and
    /// an explicit group replaces all others.
    ///
    /// # Errors
    /// If the image does not know the user or group.
    pub(crate) fn in_image(text: &str, passwd: &str, groups: &str) -> Result<Self, String> {
        let (name, group) = text.split_once(':').unwrap_or((text, ""));
        let name = if name.is_empty() { "0" } else { name };
        let unknown = |kind: &str, name: &str| {
            let name: String = name.chars().take(64).collect();
            format!("user: the image has no {kind} {name:?}: add it there, or give its number")
        };
        let user = find_entry(passwd, name);
        let field = |index: usize| user.as_ref().and_then(|user| user.get(index).copied());
        let uid = parse_id(field(2).unwrap_or(name)).ok_or_else(|| unknown("user", name))?;
        let mut all = Vec::new();
        if group.is_empty() {
            all.push(field(3).and_then(parse_id).unwrap_or(0));
            let has_user = |members: &&str| members.split(',').any(|it| Some(it) == field(0));
            let joined = entries(groups).filter(|group| group.get(3).is_some_and(has_user));
            all.extend(
                joined
                    .filter_map(|group| parse_id(group[2]))
                    .take(MAX_GROUPS),
            );
        } else {
            let gid = find_entry(groups, group).map_or(group, |group| group[2]);
            all.push(parse_id(gid).ok_or_else(|| unknown("group", group))?);
        }
        let home = field(5).filter(|it| !it.is_empty());
        let home = home.unwrap_or(if uid == 0 { "/root" } else { "/" });
        Ok(Self {
            uid,
            gid: all[0],
            groups: all,
            env: BTreeMap::from([("HOME".to_owned(), home.to_owned())]),
        })
    }

    /// Adds groups by number, or by their names in an image's `/etc/group`.
    ///
    /// # Errors
    /// If the image does not know one.
    pub(crate) fn join(&mut self, names: &[String], groups: &str) -> Result<(), String> {
        for name in names {
            let gid = parse_id(find_entry(groups, name).map_or(name, |group| group[2]));
            self.groups.push(gid.ok_or_else(|| {
                format!("securityContext.supplementalGroups: the image has no group {name:?}: give its number")
            })?);
        }
        Ok(())
    }

    pub(crate) fn groups(&self) -> &[u32] {
        &self.groups
    }

    /// The user's environment variables.
    pub(crate) fn env(&self) -> &BTreeMap<String, String> {
        &self.env
    }

    pub(crate) fn owner(&self) -> Owner {
        let (uid, gid) = (self.uid, self.gid);
        Owner { uid, gid }
    }

    /// Makes the user the owner of a path.
    pub(crate) fn chown(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.uid), Some(self.gid))
    }

    /// Makes the user the owner of an open file.
    pub(crate) fn chown_fd(&self, file: impl AsFd) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))
    }

    /// Permanently switches the calling process, which must be single-threaded, to this user.
    pub(crate) fn switch_to(&self) -> io::Result<()> {
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        setgid(Gid::from_raw(self.gid))?;
        Ok(setuid(Uid::from_raw(self.uid))?)
    }
}

/// The lines of passwd(5) or group(5) that have a name, a password and an ID.
fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = text
        .lines()
        .map(|line| line.trim().split(':').collect::<Vec<_>>());
    lines.filter(|fields| fields.len() > 2 && parse_id(fields[2]).is_some())
}

fn find_entry<'a>(text: &'a str, name_or_id: &str) -> Option<Vec<&'a str>> {
    entries(text).find(|fields| match parse_id(name_or_id) {
        Some(id) => parse_id(fields[2]) == Some(id),
        None => fields[0] == name_or_id,
    })
}

/// Runtimes take IDs below 2^31.
fn parse_id(text: &str) -> Option<u32> {
    text.parse::<i32>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_images_user_is_resolved_in_its_own_files() {
        let passwd = "broken\nroot:x:0:0::/root:/bin/sh\napp:x:70:71::/srv:/bin/sh\nhuge:x:4294967295:0::/:\n";
        let groups = "app:x:71:\nvideo:x:44:other,app\nmail:x:8:\n";
        for (text, uid, all, home) in [
            ("", 0, vec![0], "/root"),
            ("app", 70, vec![71, 44], "/srv"),
            ("70", 70, vec![71, 44], "/srv"),
            ("app:mail", 70, vec![8], "/srv"),
            ("1000", 1000, vec![0], "/"),
            ("1000:9", 1000, vec![9], "/"),
        ] {
            let found = Account::in_image(text, passwd, groups).unwrap();
            assert_eq!(
                (found.uid, found.gid, &*found.env["HOME"]),
                (uid, all[0], home)
            );
            assert_eq!(found.groups, all, "{text}");
        }
        for text in ["nobody", "app:nogroup", "huge", "-1"] {
            let error = Account::in_image(text, passwd, groups).unwrap_err();
            assert!(error.contains("the image has no"), "{error}");
        }
    }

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
