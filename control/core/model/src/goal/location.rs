//! Points on the Earth, and the great-circle distance between them.
//!
//! Every lead checks distances when it applies a binding. The sines of floating-point libraries differ in their last
//! digits, so this module computes in fixed point. The Earth is a sphere here, which is within 0.6 % of the truth.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Distance, yaml::Numeral};

/// Millionths of a degree in a right angle.
const RIGHT_UDEG: i64 = 90_000_000;
/// Half of a great circle, at the mean radius of 6,371,009 m.
const HALF_CIRCLE_M: i64 = 20_015_115;
/// Bits after the binary point.
const SHIFT: u32 = 60;
const HALF_PI: i128 = 0x1921_fb54_442d_1847;

/// In millionths of a degree, north and east.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub latitude_udeg: i32,
    pub longitude_udeg: i32,
}

/// The surroundings of a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Area {
    pub centre: Location,
    pub radius: Distance,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {field}: write decimal degrees from -{limit} to {limit}, as in 48.137")]
pub struct CoordinateError {
    /// `latitude` or `longitude`.
    pub field: &'static str,
    text: String,
    limit: u8,
}

impl Location {
    /// Reads decimal degrees, and rounds them to about 10 cm.
    pub fn parse(latitude: &str, longitude: &str) -> Result<Self, CoordinateError> {
        let read = |field, text: &str, limit: u8| {
            let degrees = text.trim().parse::<f64>().ok();
            let degrees = degrees.filter(|it| it.abs() <= f64::from(limit));
            let text = text.to_owned();
            degrees
                .map(|it| (it * 1e6).round() as i32)
                .ok_or(CoordinateError { field, text, limit })
        };
        Ok(Self {
            latitude_udeg: read("latitude", latitude, 90)?,
            longitude_udeg: read("longitude", longitude, 180)?,
        })
    }

    /// The latitude and the longitude in decimal degrees, as [`Location::parse`] reads them.
    #[must_use]
    pub fn degrees(self) -> [String; 2] {
        [self.latitude_udeg, self.longitude_udeg].map(|udeg| (f64::from(udeg) / 1e6).to_string())
    }

    /// By the haversine formula, to a metre. Coordinates out of range wrap around.
    #[must_use]
    pub fn distance(self, other: Self) -> Distance {
        let haversine = |a: i32, b: i32| square(sine(i64::from(a) - i64::from(b), 2 * RIGHT_UDEG));
        let cosine = |udeg: i32| sine(RIGHT_UDEG - i64::from(udeg), RIGHT_UDEG);
        let parallels = (cosine(self.latitude_udeg) * cosine(other.latitude_udeg)) >> SHIFT;
        let across = (parallels * haversine(self.longitude_udeg, other.longitude_udeg)) >> SHIFT;
        let wanted = haversine(self.latitude_udeg, other.latitude_udeg) + across;
        let (mut low_m, mut high_m) = (0, HALF_CIRCLE_M);
        while low_m < high_m {
            let middle_m = (low_m + high_m) / 2;
            match square(sine(middle_m, HALF_CIRCLE_M)) < wanted {
                true => low_m = middle_m + 1,
                false => high_m = middle_m,
            }
        }
        Distance::metres(low_m as u32)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.degrees().join(","))
    }
}

fn square(value: i128) -> i128 {
    (value * value) >> SHIFT
}

/// The magnitude of the sine, by its Taylor series. `right` is a right angle in the unit of `angle`.
fn sine(angle: i64, right: i64) -> i128 {
    let angle = angle.rem_euclid(2 * right);
    let x = HALF_PI * i128::from(angle.min(2 * right - angle)) / i128::from(right);
    let (mut sum, mut term) = (x, x);
    for n in (2..22).step_by(2) {
        term = -((term * square(x)) >> SHIFT) / (n * (n + 1));
        sum += term;
    }
    sum
}

/// A location in an agent's or a lab's file.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "Coordinates")]
pub struct WrittenLocation(pub Location);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Coordinates {
    latitude: Numeral,
    longitude: Numeral,
}

impl TryFrom<Coordinates> for WrittenLocation {
    type Error = CoordinateError;

    fn try_from(it: Coordinates) -> Result<Self, CoordinateError> {
        Location::parse(&it.latitude.0, &it.longitude.0).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(latitude_udeg: i32, longitude_udeg: i32) -> Location {
        Location {
            latitude_udeg,
            longitude_udeg,
        }
    }

    #[test]
    fn distances_are_right_at_the_poles_and_across_the_date_line() {
        for (a, b, metres) in [
            (at(48_137_000, 11_575_000), at(48_137_000, 11_575_000), 0),
            (at(0, 179_500_000), at(0, -179_500_000), 111_196),
            (at(90_000_000, 0), at(90_000_000, 77_000_000), 0),
            (at(90_000_000, 0), at(-90_000_000, 0), 20_015_115),
        ] {
            assert!(
                a.distance(b).as_metres().abs_diff(metres) <= 1,
                "{a} to {b}"
            );
        }
        assert!(
            at(i32::MIN, i32::MAX)
                .distance(at(i32::MAX, i32::MIN))
                .as_metres()
                <= 20_015_115
        );
    }

    proptest! {
        #[test]
        fn a_distance_is_that_of_floating_point_and_a_location_reads_back(
            latitudes in prop::array::uniform2(-90_000_000..=90_000_000),
            longitudes in prop::array::uniform2(-180_000_000..=180_000_000),
        ) {
            let [a, b] = [0, 1].map(|it| at(latitudes[it], longitudes[it]));
            let [p, q] = latitudes.map(|it| (f64::from(it) / 1e6).to_radians());
            let across = (f64::from(longitudes[0] - longitudes[1]) / 1e6).to_radians();
            let exact = 6_371_009.0 * (p.sin() * q.sin() + p.cos() * q.cos() * across.cos()).acos();
            prop_assert!((f64::from(a.distance(b).as_metres()) - exact).abs() < 2.0);
            let [latitude, longitude] = a.degrees();
            prop_assert_eq!(Location::parse(&latitude, &longitude), Ok(a));
        }
    }
}
