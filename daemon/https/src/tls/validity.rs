//! Reads the period of validity of an X.509 certificate. Pure.

use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// The first and the last moment of validity, in milliseconds since 1970.
pub(super) fn of(der: &[u8]) -> ASN1Result<(u64, u64)> {
    let signed_part = |fields: &mut BERReaderSeq<'_, '_>| {
        fields.read_optional(|version| version.read_tagged(Tag::context(0), |version| version.read_u8()))?;
        // The serial number, the algorithm and the issuer.
        for _ in 0..3 {
            fields.next().read_der()?;
        }
        let period = fields.next().read_sequence(|period| Ok((millis(period.next())?, millis(period.next())?)))?;
        skip_rest(fields).map(|()| period)
    };
    yasna::parse_der(der, |certificate| {
        certificate.read_sequence(|parts| {
            let period = parts.next().read_sequence(signed_part)?;
            skip_rest(parts).map(|()| period)
        })
    })
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}

fn millis(time: BERReader<'_, '_>) -> ASN1Result<u64> {
    let seconds = match time.lookahead_tag()? == TAG_UTCTIME {
        true => time.read_utctime()?.datetime().unix_timestamp(),
        false => time.read_generalized_time()?.datetime().unix_timestamp(),
    };
    Ok(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    #[test]
    fn both_encodings_of_a_date_are_read() {
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = (date_time_ymd(2000, 1, 1), date_time_ymd(2100, 1, 1));
        let certificate = params.self_signed(&KeyPair::generate().expect("a key")).expect("signed");
        assert_eq!(super::of(certificate.der()), Ok((946_684_800_000, 4_102_444_800_000)));
        assert!(super::of(&certificate.der()[..100]).is_err());
    }
}
