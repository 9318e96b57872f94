//! Watches of the control API: the current objects and their changes, as a stream of JSON lines.
//!
//! ```text
//!  GET /v1/watch/services              {"event":"put","key":"shop/front/web","item":{...}}    all that there is
//!                                      {"event":"bookmark","revision":"0.41"}
//!                                      {"event":"put","key":"shop/front/web","item":{...}}    all that entry 44 changed
//!                                      {"event":"delete","key":"shop/old/web"}
//!                                      {"event":"bookmark","revision":"0.44"}
//!  GET /v1/watch/services?from=0.44    goes on from there, at any lead
//! ```
//!
//! A client that applies all puts and deletes has, at each bookmark, the same objects as a list at that revision.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::http::{Application, Binding, Cluster, Migration, Node, Problem, Service};
pub use crate::revision::{Revision, RevisionError};

/// The kinds of watchable objects, as named in the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Applications, by name.
    Applications,
    /// Services, by name.
    Services,
    /// Bindings, by slot and epoch.
    Bindings,
    /// Clusters, by name.
    Clusters,
    /// Nodes, by cluster and name.
    Nodes,
    /// Migrations, by slot.
    Migrations,
}

/// The starting point of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct WatchQuery {
    /// The revision of a list or bookmark to resume from. Without it the watch first sends all current objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
}

/// One line of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchEvent<T> {
    /// An object was created or changed.
    Put {
        /// The object's key within its kind.
        key: String,
        /// The whole object.
        item: T,
    },
    /// An object was deleted.
    Delete {
        /// The object's key within its kind.
        key: String,
    },
    /// All changes up to this revision were sent. Follows the changes of each revision, and also comes periodically.
    Bookmark {
        /// The revision to resume from.
        #[schema(value_type = String)]
        revision: Revision,
    },
    /// The last line of a watch that the lead ends.
    End {
        /// The revision to resume from, at any lead; `None` if the watch must start over.
        #[schema(value_type = Option<String>)]
        from: Option<Revision>,
        /// The reason.
        problem: Problem,
    },
}

/// An object of any kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(untagged)]
pub enum Item {
    /// Of `applications`.
    Application(Application),
    /// Of `services`.
    Service(Service),
    /// Of `bindings`.
    Binding(Binding),
    /// Of `clusters`.
    Cluster(Cluster),
    /// Of `nodes`.
    Node(Node),
    /// Of `migrations`.
    Migration(Migration),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_survives_its_text_and_later_ones_are_greater() {
        let of = |text: &str| text.parse::<Revision>();
        assert_eq!(of("1.41").unwrap().to_string(), "1.41");
        let rising = ["0.9", "0.10", "1.2"].map(|text| of(text).unwrap());
        assert!(rising.is_sorted());
        for bad in ["", "41", ".", "0.", "0.-1", "0.1.2", "a.b"] {
            let error = of(bad).unwrap_err().to_string();
            assert!(error.contains("such as 0.41"), "{bad:?}: {error}");
        }
    }
}
