//! Converts between bytes and the sizes of Kubernetes ("quantities"), such as `1.5Gi`, `500M` or `12e6`. All
//! arithmetic is in integers, so no size is rounded by accident.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The powers of 1,024, from the first on.
const BINARY_UNITS: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/// The powers of 1,000, beginning with the exponent -3.
const DECIMAL_UNITS: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];

/// The entry `storage` of a list of resources, rounded up to whole bytes. `None` if it is missing, malformed
/// or too large.
pub fn storage_bytes(resources: Option<&BTreeMap<String, Quantity>>) -> Option<u64> {
    let Quantity(text) = resources?.get("storage")?;
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;

    // The size is `digits * factor * 10^exponent`. The unit is binary, decimal, or an exponent such as `e6`.
    let (factor, exponent) = match (1..).zip(BINARY_UNITS).find(|(_, name)| *name == unit) {
        Some((power, _)) => (1024_u128.pow(power), 0),
        None => match (-3..).zip(DECIMAL_UNITS).find(|(_, name)| *name == unit) {
            Some((power, _)) => (1, 3 * power),
            None => (1, unit.strip_prefix(['e', 'E'])?.parse::<i32>().ok()?),
        },
    };
    // `digits` has lost the decimal point, so the exponent must make up for that.
    let exponent = exponent.checked_sub(fraction.len().try_into().ok()?)?;

    let scaled = digits.checked_mul(factor)?;
    let power = 10_u128.checked_pow(exponent.unsigned_abs())?;
    let bytes = if exponent < 0 {
        scaled.div_ceil(power)
    } else {
        scaled.checked_mul(power)?
    };
    bytes.try_into().ok()
}

/// Writes a size in the largest binary unit that divides it, because `kubectl` shows a size as it was
/// written.
pub fn size_text(bytes: u64) -> String {
    let units = BINARY_UNITS.into_iter().zip(1..7).rev();
    let mut exact = units.filter(|(_, power)| bytes.trailing_zeros() >= 10 * power);
    exact.next().map_or(bytes.to_string(), |(unit, power)| {
        format!("{}{unit}", bytes >> (10 * power))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_size_is_read() {
        let bytes = |text: &str| storage_bytes(Some(&[("storage".into(), Quantity(text.into()))].into()));
        for (text, expected) in [
            ("1536Mi", 1536 << 20),
            ("1.5Gi", 1536 << 20),
            ("500M", 500_000_000),
            ("1E", 10_u64.pow(18)),
            ("12e6", 12_000_000),
            ("4096", 4096),
            ("107374182400m", 107_374_183),
        ] {
            assert_eq!(bytes(text), Some(expected), "{text}");
            assert_eq!(bytes(&size_text(expected)), Some(expected), "{text}");
        }
        for text in [
            "",
            "Gi",
            "-1Gi",
            "1GB",
            "16Ei",
            "1e99",
            "1e-2147483648",
            "1.2.3",
            "1é",
        ] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
