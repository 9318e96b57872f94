//! A pod's user, its security context, and its access to its files.
//!
//! The kubelet gives the files of a Secret to root. Another user reads them through the pod's `fsGroup`.

use control_model::goal::runtime::Runtime;
use serde_json::{Value, json};

/// The largest user or group ID that the API server accepts.
const MAX_ID: u32 = i32::MAX.unsigned_abs();
/// The group of the files where the user is the image's own: `nogroup`.
const NO_GROUP: u32 = 65_534;

/// The security settings of a pod template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// The container runtime's defaults, which images that start as root need.
    Standard,
    /// Meets the Pod Security Standard `restricted`.
    Restricted,
    /// As `Standard`, but shares private files with the image's own user, and demands that it is a number other than 0.
    NonRoot,
    /// As `NonRoot`, but does not demand a numeric user, because the image gives its user by name.
    NamedUser,
}

/// The user of an image that `runAsNonRoot` refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageUser {
    Root,
    Named,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Security {
    profile: Profile,
    user: Option<u32>,
    group: Option<u32>,
}

impl Security {
    pub(super) fn of(runtime: &Runtime, profile: Profile) -> Result<Self, String> {
        let whole = runtime.user.as_deref();
        let number = |text: &str| {
            let id = text.parse::<u32>().ok().filter(|it| *it <= MAX_ID);
            id.ok_or_else(|| {
                format!(
                    "user: {:?} is refused, since Kubernetes takes numbers only, up to {MAX_ID}: write 1000 or 1000:1000",
                    whole.unwrap_or_default()
                )
            })
        };
        let mut ids = whole
            .into_iter()
            .flat_map(|it| it.splitn(2, ':'))
            .map(number);
        Ok(Self {
            profile,
            user: ids.next().transpose()?,
            group: ids.next().transpose()?,
        })
    }

    /// The container's `securityContext`.
    pub(super) fn container(self, runtime: &Runtime) -> Value {
        let mut context = match self.profile {
            Profile::Standard | Profile::NonRoot | Profile::NamedUser => {
                json!({})
            }
            Profile::Restricted => json!({
                "allowPrivilegeEscalation": false,
                // A program with this file capability does not start without it.
                "capabilities": { "add": ["NET_BIND_SERVICE"], "drop": ["ALL"] },
                "runAsNonRoot": true,
                "seccompProfile": { "type": "RuntimeDefault" },
            }),
        };
        for (key, id) in [("runAsUser", self.user), ("runAsGroup", self.group)] {
            if let Some(id) = id {
                context[key] = json!(id);
            }
        }
        if runtime.read_only_root {
            context["readOnlyRootFilesystem"] = json!(true);
        }
        context
    }

    pub(super) fn supposes_user(self) -> bool {
        self.profile == Profile::NonRoot && self.user.is_none()
    }

    /// The `fsGroup` that gives the user access to volumes; root needs none.
    pub(super) fn file_group(self) -> Option<u32> {
        match self.user {
            Some(0) => None,
            Some(user) => Some(self.group.unwrap_or(user)),
            None => Some(NO_GROUP),
        }
    }

    /// Lets the group read and run the Secret's `items` as their owner may. Returns the `fsGroup`, if the user needs one.
    pub(super) fn share(self, items: &mut [Value]) -> Option<u32> {
        let group = match (self.profile, self.user) {
            (Profile::Standard, None) => return None,
            _ => self.file_group()?,
        };
        let mode = |item: &Value| item["mode"].as_u64().unwrap_or_default();
        let is_public = |mode: u64| (mode >> 6) & !mode & 0o5 == 0;
        if items.iter().map(mode).all(is_public) {
            return None;
        }
        for item in items {
            let own = mode(item);
            item["mode"] = json!(own | ((own & 0o500) >> 3));
        }
        Some(group)
    }
}
