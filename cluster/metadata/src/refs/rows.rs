//! Conversion between stored refs and the rows of the admin API and of backups.

use std::collections::BTreeMap;

use weir_core::Digest;
use weir_proto::cluster::{self as proto, NamedPin, RefRow};

use crate::{
    Pin, PinId, Ref, RefKey, RefKind, RefValue,
    archive::ArchiveId,
    identity::{details, displayed},
    refs::{FirstPush, RefFlags, manifest::ArtifactParts},
    releases::Memberships,
};

/// Converts a ref to a row. Only inline pins are included, so expand the ref's releases first.
pub fn row(key: RefKey, found: Ref) -> RefRow {
    // `pin` reflects the longest protection, also that of a release which is not expanded.
    let pin = found.pinned_until().map(|end| {
        let longest = found.longest_pin().filter(|pin| pin.end() == end);
        proto::Pin {
            until: if end == u64::MAX { 0 } else { end },
            note: longest.map(|pin| pin.note.clone()).unwrap_or_default(),
        }
    });
    let mut pins = Vec::new();
    if found.named_pins().next().is_some() {
        pins.extend(found.pins().map(|(id, pin)| named_pin(id, pin)));
    }
    let kind = match key.kind {
        RefKind::Blob => "blob",
        RefKind::Directory => "directory",
        RefKind::BuildStream1 => "buildstream1",
    };
    let Ref {
        value,
        revision,
        without,
        archive,
        flags,
        first_push,
        // The pins were converted above.
        pins: _,
        releases: _,
        // This revision has no meaning outside the cluster's own state.
        pinned: _,
    } = found;
    let qualifiers = key.qualifiers.into_iter();
    RefRow {
        revision,
        kind: kind.into(),
        instance: key.instance,
        uri: key.uri,
        qualifiers: qualifiers
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        digest: value.digest.to_string(),
        blob: value.digest.key(),
        manifest: value.manifest.map_or_else(String::new, |blob| blob.key()),
        index_only: value.index_only,
        expire_at: value.expire_at.unwrap_or_default(),
        pushed_at: value.pushed_at,
        pushed_by: value.pusher().into(),
        pusher_details: details(&value.pushed_by),
        source_parts: Vec::new(),
        pin,
        pins,
        without: without.names().collect(),
        kept_by: Vec::new(),

        archive: archive.map_or(0, |id| id.0),
        flags: flags.bits(),
        first_pushed_at: first_push.as_ref().map_or(0, |first| first.at),
        first_pushed_by: first_push
            .map(|first| displayed(&first.by).into())
            .unwrap_or_default(),
    }
}

pub fn named_pin(id: &PinId, pin: &Pin) -> NamedPin {
    NamedPin {
        name: id.name.clone(),
        owner: id.owner.clone(),
        until: pin.until.unwrap_or_default(),
        note: pin.note.clone(),
    }
}

/// Returns all pins of a row, whether it was written by a version with or without named pins.
pub fn pins_of_row(row: &RefRow) -> Vec<NamedPin> {
    match &row.pin {
        Some(pin) if row.pins.is_empty() => vec![NamedPin {
            until: pin.until,
            note: pin.note.clone(),
            ..NamedPin::default()
        }],
        _ => row.pins.clone(),
    }
}

/// Parses the ref key of a row. The error describes what is invalid.
fn key_of_row(row: &RefRow) -> Result<RefKey, String> {
    let kind = match &*row.kind {
        "blob" => RefKind::Blob,
        "directory" => RefKind::Directory,
        "buildstream1" => RefKind::BuildStream1,
        other => {
            return Err(format!(
                "refs of kind {other:?} are unknown to this version"
            ));
        }
    };
    let qualifiers = row.qualifiers.iter().map(|text| {
        let (name, value) = text.split_once('=').ok_or("a qualifier has no value")?;
        Ok((name.to_owned(), value.to_owned()))
    });
    let qualifiers: Result<_, String> = qualifiers.collect();
    Ok(RefKey::new(kind, &row.instance, &row.uri, qualifiers?))
}

/// Converts a row to a ref with the given revision. The error describes what is invalid.
pub fn ref_of_row(row: RefRow, revision: u64) -> Result<(RefKey, Ref), String> {
    let key = key_of_row(&row)?;
    let pins = pins_of_row(&row);
    let manifest = (!row.manifest.is_empty()).then(|| digest(&row.manifest));
    let value = RefValue {
        digest: digest(&row.blob)?,
        manifest: manifest.transpose()?,
        index_only: row.index_only,
        expire_at: Some(row.expire_at).filter(|at| *at > 0),
        pushed_at: row.pushed_at,
        pushed_by: row.pushed_by,
    };
    let by = row.first_pushed_by;
    let at = row.first_pushed_at;
    let without = row.without.iter();
    let mut found = Ref {
        value,
        revision,
        pins: BTreeMap::new(),
        pinned: 0,
        without: without
            .filter_map(|name| ArtifactParts::of_name(name))
            .collect(),
        archive: (row.archive > 0).then_some(ArchiveId(row.archive)),
        releases: Memberships::default(),
        flags: RefFlags::from_bits_truncate(row.flags),
        first_push: (at > 0).then_some(FirstPush { by, at }),
    };
    for pin in pins {
        let name = pin.name;
        let owner = pin.owner;
        let note = pin.note;
        let until = (pin.until > 0).then_some(pin.until);
        found.set_pin(PinId { name, owner }, Pin { until, note });
    }
    Ok((key, found))
}

pub fn digest(key: &str) -> Result<Digest, String> {
    let digest = Digest::parse_key(key).map_err(|error| error.to_string())?;
    digest.ok_or_else(|| format!("{key:?} is not a valid blob key"))
}
