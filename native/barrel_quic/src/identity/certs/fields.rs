// SPDX-License-Identifier: Apache-2.0

//! Reads the end date and the organisations of an X.509 certificate (RFC 5280, section 4.1).
//! rustls checks the rest when it loads the pair.

use time::OffsetDateTime;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// The object identifier of `organizationName`.
const ORGANISATION: [u64; 4] = [2, 5, 4, 10];

pub(super) struct Fields {
    pub(super) not_after: OffsetDateTime,
    /// Those of the subject, without tag and length.
    pub(super) organisations: Vec<Vec<u8>>,
}

impl Fields {
    pub(super) fn parse(certificate: &[u8]) -> ASN1Result<Self> {
        yasna::parse_ber(certificate, |reader| {
            read_prefix(reader, |parts| read_prefix(parts.next(), Self::read))
        })
    }

    fn read(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<Self> {
        let _version = fields.read_optional(|r| r.read_tagged(Tag::context(0), |r| r.read_u8()))?;
        let _serial = fields.next().read_der()?;
        let _algorithm = fields.next().read_der()?;
        let _issuer = fields.next().read_der()?;
        let not_after = fields.next().read_sequence(|validity| {
            let _not_before = validity.next().read_der()?;
            read_time(validity.next())
        })?;
        Ok(Self {
            not_after,
            organisations: read_organisations(fields.next())?,
        })
    }
}

/// Reads the first elements of a sequence with `read`, and skips the others.
fn read_prefix<T>(
    reader: BERReader<'_, '_>,
    read: impl FnOnce(&mut BERReaderSeq<'_, '_>) -> ASN1Result<T>,
) -> ASN1Result<T> {
    reader.read_sequence(|elements| {
        let value = read(elements)?;
        while elements.read_optional(|r| r.read_der())?.is_some() {}
        Ok(value)
    })
}

fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<OffsetDateTime> {
    if reader.lookahead_tag()? == TAG_UTCTIME {
        Ok(*reader.read_utctime()?.datetime())
    } else {
        Ok(*reader.read_generalized_time()?.datetime())
    }
}

fn read_organisations(name: BERReader<'_, '_>) -> ASN1Result<Vec<Vec<u8>>> {
    let mut organisations = Vec::new();
    name.read_sequence_of(|part| {
        part.read_set_of(|attribute| {
            attribute.read_sequence(|pair| {
                let (kind, text) = (pair.next().read_oid()?, pair.next().read_tagged_der()?);
                if kind.components() == &ORGANISATION {
                    organisations.push(text.value().to_vec());
                }
                Ok(())
            })
        })
    })?;
    Ok(organisations)
}
