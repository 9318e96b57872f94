//! The second form of a certificate with an ECDSA signature.
//!
//! A signature (r, s) is just as valid as (r, n − s), where n is the order of the curve. Anyone can therefore turn a
//! certificate into a twin with another fingerprint, and a revocation by fingerprint has to cover both.

use x509_parser::{
    asn1_rs::{Any, BitString, FromDer, Integer, Sequence, ToDer},
    num_bigint::{BigInt, Sign},
};

/// The orders of P-256 and P-384 (SEC 2), the curves with which Weft verifies.
const ORDERS: [&[u8]; 2] = [
    b"ffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551",
    b"ffffffffffffffffffffffffffffffffffffffffffffffffc7634d81f4372ddf581a0db248b0a77aecec196accc52973",
];

/// The twin in DER; `None` for other kinds of signature.
pub(super) fn of(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, whole) = Any::from_der(certificate).ok()?;
    let (rest, _signed) = Any::from_der(whole.data).ok()?;
    let (rest, _algorithm) = Any::from_der(rest).ok()?;
    let (_, signature) = BitString::from_der(rest).ok()?;
    let signature = negate(&signature.data)?;
    let mut content = whole.data[..whole.data.len() - rest.len()].to_vec();
    content.extend(BitString::new(0, &signature).to_der_vec().ok()?);
    Sequence::new(content.into()).to_der_vec().ok()
}

fn negate(signature: &[u8]) -> Option<Vec<u8>> {
    let (_, pair) = Sequence::from_der(signature).ok()?;
    let (rest, r) = Integer::from_der(&pair.content).ok()?;
    let (_, s) = Integer::from_der(rest).ok()?;
    let number = |it: &Integer<'_>| BigInt::from_bytes_be(Sign::Plus, it.as_ref());
    // The size of r tells the curve: on P-384 it is below the order of P-256 once in 2^128 signatures.
    let mut orders = ORDERS.iter().filter_map(|it| BigInt::parse_bytes(it, 16));
    let order = orders.find(|order| *order > number(&r))?;
    let negated = (order - number(&s)).to_signed_bytes_be();
    let content = [r.to_der_vec(), Integer::new(&negated).to_der_vec()];
    let content: Result<Vec<_>, _> = content.into_iter().collect();
    Sequence::new(content.ok()?.concat().into())
        .to_der_vec()
        .ok()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};
    use ring::signature::{
        ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA384_ASN1, UnparsedPublicKey, VerificationAlgorithm,
    };
    use x509_parser::prelude::X509Certificate;

    use super::*;
    use crate::{CertificateInfo, Revoked, fingerprint};

    #[test]
    fn a_revoked_certificate_stays_revoked_as_its_valid_twin() {
        let curves: [(_, &dyn VerificationAlgorithm); 2] = [
            (&rcgen::PKCS_ECDSA_P256_SHA256, &ECDSA_P256_SHA256_ASN1),
            (&rcgen::PKCS_ECDSA_P384_SHA384, &ECDSA_P384_SHA384_ASN1),
        ];
        // Signatures differ in length, by the leading bits of their numbers.
        for (signing, verifying) in curves.repeat(16) {
            let key = KeyPair::generate_for(signing).unwrap();
            let holder = "weft://m/user/ann";
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![SanType::URI(holder.try_into().unwrap())];
            let own = params.self_signed(&key).unwrap().der().to_vec();
            let twin = of(&own).unwrap();
            assert_ne!(twin, own);
            assert_eq!(of(&twin).unwrap(), own);
            let (_, parsed) = X509Certificate::from_der(&twin).unwrap();
            UnparsedPublicKey::new(verifying, key.public_key_raw())
                .verify(
                    parsed.tbs_certificate.as_ref(),
                    &parsed.signature_value.data,
                )
                .unwrap();

            let revoked = Revoked {
                certificates: [(fingerprint(&own), holder.to_owned())].into(),
                ..Revoked::default()
            };
            let shown = CertificateInfo::of_certificate(&twin.into()).unwrap();
            assert!(revoked.holds(&shown) && revoked.holds_any(&shown.marks()));
        }
    }
}
