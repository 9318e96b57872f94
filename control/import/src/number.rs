//! Numbers and quantities in the spellings of YAML, JSON, Kubernetes and Compose.

/// A number that is not negative. `010` is none: YAML 1.1 reads it as 8, and YAML 1.2 as 10.
pub(crate) fn decimal(text: &str) -> Option<f64> {
    let text = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return u32::from_str_radix(digits, radix).ok().map(f64::from);
        }
    }
    let number: f64 = text.parse().ok()?;
    let is_ambiguous = text.starts_with('0') && number >= 8.0 && !text.contains('.');
    ((0.0..1e18).contains(&number) && !is_ambiguous).then_some(number)
}

pub(crate) fn whole(text: &str) -> Option<u32> {
    let number = decimal(text).filter(|it| it.fract() == 0.0)?;
    u32::try_from(number as u64).ok()
}

pub(crate) fn port(text: &str) -> Option<u16> {
    u16::try_from(whole(text)?).ok().filter(|it| *it > 0)
}

/// Rounds up, but not for the error of a binary fraction.
pub(crate) fn ceil(number: f64) -> u64 {
    (number - 1e-6).ceil() as u64
}

/// A bare number, or one with any of the suffixes.
pub(crate) fn scaled(text: &str, suffixes: &[(&str, f64)]) -> Option<f64> {
    let with = |(suffix, scale): &(&str, f64)| {
        Some(decimal(text.strip_suffix(suffix)?.trim_end())? * scale)
    };
    decimal(text).or_else(|| suffixes.iter().find_map(with))
}

const KI: f64 = 1024.0;
pub(crate) const MI: f64 = KI * KI;

/// A quantity of Kubernetes.
pub(crate) fn quantity(text: &str) -> Option<f64> {
    let binary = [("Ki", KI), ("Mi", MI), ("Gi", MI * KI), ("Ti", MI * MI)];
    let metric = [("m", 1e-3), ("k", 1e3), ("M", 1e6), ("G", 1e9), ("T", 1e12)];
    scaled(text, &binary).or_else(|| scaled(text, &metric))
}

/// Docker's sizes, in which every unit is a power of 1,024.
pub(crate) fn docker_bytes(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let units = [("k", KI), ("m", MI), ("g", MI * KI), ("t", MI * MI)];
    decimal(text)
        .or_else(|| scaled(lower.trim_end_matches(['b', 'i']), &units))
        .map(ceil)
}
