//! The protocol number of the agent stream, and the oldest release that works beside this one.
//!
//! | Number | Release | Change |
//! |---|---|---|
//! | 1 | 0.5.0 | states no number, and wants the flags of [`FLAGS_OF_1`] |
//! | 2 | 0.6.0 | states its number; an agent takes patches of tables and assignments |

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeMap};

/// Major and minor version of the oldest release that [`Protocol::OLDEST`] covers.
const OLDEST_RELEASE: (u64, u64) = (0, 5);
/// Release 0.5.0 leaves out a part of the protocol for each of these that its peer does not set.
pub const FLAGS_OF_1: [&str; 11] = [
    "is_quiet",
    "takes_calls",
    "takes_declared",
    "takes_facts",
    "takes_jobs",
    "takes_location",
    "takes_node_pools",
    "takes_policies",
    "takes_port_forwards",
    "takes_usage",
    "takes_volumes",
];

/// A peer's protocol number, flattened into its first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Protocol(u32);

impl Protocol {
    pub const OLDEST: Self = Self(1);
    pub const OWN: Self = Self(2);
}

impl Serialize for Protocol {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("protocol", &self.0)?;
        for flag in FLAGS_OF_1 {
            map.serialize_entry(flag, &true)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Protocol {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Stated {
            protocol: Option<u32>,
            /// Tells a lead of 0.5.0 from the older ones, since a welcome has no version.
            #[serde(default)]
            takes_node_pools: bool,
        }
        let stated = Stated::deserialize(deserializer)?;
        Ok(Self(
            stated.protocol.unwrap_or(stated.takes_node_pools.into()),
        ))
    }
}

/// Checks the version in the hello of an agent, worker or NetManager.
///
/// # Errors
/// The refusal, with the way out, if that release is too old.
pub fn check_release(program: &str, version: &str) -> Result<(), String> {
    let mut numbers = version.split('.').map_while(|it| it.parse::<u64>().ok());
    match numbers.next().zip(numbers.next()) {
        Some((major, minor)) if (major, minor) < OLDEST_RELEASE => Err(format!(
            "the {program} is of release {major}.{minor}, and this release works only with 0.5.0 or later: upgrade and restart it; its instances keep running meanwhile"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_releases_before_the_floor_are_refused() {
        for (version, is_refused) in [
            ("0.1.0", true),
            ("0.4.9", true),
            ("0.5.0", false),
            ("0.10.0-rc.1", false),
            ("1.0.0", false),
        ] {
            assert_eq!(
                check_release("agent", version).is_err(),
                is_refused,
                "{version}"
            );
        }
    }

    #[test]
    fn a_lead_without_a_number_is_known_by_its_flags() {
        let read = |it| serde_json::from_value::<Protocol>(it).unwrap();
        assert!(read(json!({ "takes_policies": true })) < Protocol::OLDEST);
        assert_eq!(read(json!({ "takes_node_pools": true })), Protocol::OLDEST);
        assert_eq!(read(json!(Protocol::OWN)), Protocol::OWN);
    }
}
