//! The table of `weft events`.

use control_api::http::{MeshEvent, ObjectKind};

use super::{
    Rows,
    units::{moment, span},
};

impl Rows for MeshEvent {
    const HEADER: &'static [&'static str] = &["TIME (UTC)", "OBJECT", "EVENT"];

    fn row(&self) -> Vec<String> {
        let kind = match self.object.kind {
            ObjectKind::Cluster => "cluster ",
            ObjectKind::Node => "node ",
            ObjectKind::Fleet => "fleet ",
            _ => "",
        };
        let repeats = match (self.count, self.last_ms.saturating_sub(self.first_ms)) {
            (1, _) => String::new(),
            (count, 0) => format!(" ({count} times)"),
            (count, ms) => format!(" ({count} times in {})", span(ms)),
        };
        let alike = self.alike.map(|it| format!(" and {it} more"));
        vec![
            moment(self.last_ms),
            format!("{kind}{}{}", self.object.name, alike.unwrap_or_default()),
            format!(
                "{}: {}{repeats}",
                self.reason.replace('_', " "),
                self.message
            ),
        ]
    }
}
