//! Figures that another program writes into a YAML or JSON file.

use std::{collections::BTreeMap, fs::Metadata, path::Path, time::UNIX_EPOCH};

use control_model::{
    facts::Figure,
    goal::yaml::{self, Numeral},
};

use super::reading::{Reading, parse_time};

const MAX_FILE_BYTES: u64 = 64 << 10;

/// The file's fields. `way_out` says how to write it.
pub(super) async fn fields(
    path: &Path,
    way_out: &str,
) -> Result<(BTreeMap<String, Numeral>, Metadata), String> {
    let name = path.display();
    let unreadable = |error: std::io::Error| format!("failed to read {name}: {error}");
    let metadata = tokio::fs::metadata(path).await.map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(format!(
            "{name} is not a regular file of at most {MAX_FILE_BYTES} bytes"
        ));
    }
    let bytes = tokio::fs::read(path).await.map_err(unreadable)?;
    let text = yaml::decode(&bytes).map_err(|error| unreadable(error.into()))?;
    // The parser's message is dropped: it quotes the file, which by mistake may be that of a token.
    let fields = yaml::document::<BTreeMap<String, Numeral>>(&text)
        .map_err(|_| format!("{name} does not map names to numbers: {way_out}"))?;
    Ok((fields, metadata))
}

/// The figure, as of the file's field `time` or else its last modification.
pub(super) async fn read(path: &Path, figure: Figure) -> Result<Reading, String> {
    let name = path.display();
    let way_out = format!("write a line such as `{figure}: 212.5`, without a unit");
    let (fields, metadata) = fields(path, &way_out).await?;
    let value = fields
        .get(figure.as_str())
        .and_then(|it| it.0.parse::<f64>().ok());
    let value = value.ok_or_else(|| format!("{name} has no number for {figure}: {way_out}"))?;
    let at_ms = match fields.get("time") {
        Some(Numeral(time)) => parse_time(time).ok_or_else(|| {
            format!("{name} has an invalid time: write it as in 2027-01-15T08:00:00Z")
        })?,
        None => {
            let modified = metadata
                .modified()
                .map_err(|error| format!("failed to read {name}: {error}"))?;
            modified
                .duration_since(UNIX_EPOCH)
                .map_or(0, |it| it.as_millis() as u64)
        }
    };
    Ok(Reading { value, at_ms })
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use super::*;

    async fn carbon(content: &str) -> Result<Reading, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        let modified = UNIX_EPOCH + Duration::from_secs(1000);
        file.as_file().set_modified(modified).unwrap();
        read(file.path(), Figure::Carbon).await
    }

    #[tokio::test]
    async fn a_reading_is_of_the_files_own_time_or_else_of_its_modification() {
        for (content, at_ms) in [
            ("carbon_g_kwh: 212.5\ncpu_power_mw: 9000", 1_000_000),
            (
                "time: 2027-01-15T08:00:00Z\ncarbon_g_kwh: 212.5",
                1_800_000_000_000,
            ),
            (
                r#"{"carbon_g_kwh": 212.5, "time": "2027-01-15T08:00Z"}"#,
                1_800_000_000_000,
            ),
        ] {
            assert_eq!(
                carbon(content).await,
                Ok(Reading {
                    value: 212.5,
                    at_ms
                })
            );
        }
    }

    #[tokio::test]
    async fn a_wrong_file_is_named_and_not_quoted() {
        for (content, problem) in [
            ("MARKER", "does not map"),
            ("MARKER\0", "save the file as UTF-8"),
            ("carbon_g_kwh: MARKER", "no number for carbon_g_kwh"),
            ("cpu_power_mw: 1", "no number for carbon_g_kwh"),
            ("carbon_g_kwh: 1\ntime: MARKER", "invalid time"),
            (&*"MARKER".repeat(20_000), "at most 65536 bytes"),
        ] {
            let error = carbon(content).await.unwrap_err();
            assert!(
                error.contains(problem) && !error.contains("MARKER"),
                "{error}"
            );
        }
    }
}
