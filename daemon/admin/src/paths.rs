//! The objects that a path names. IDs become names here, and here a tenant is kept from the objects of others.

use crate::handler::{Admin, Refusal};
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::Method;
use axum::http::request::Parts;
use raft_meta::{MetaState, PinId};
use serde::de::DeserializeOwned;
use serde_json::Value;
use xsan_api::operation::Rule;
use xsan_api::{Caller, ID_PREFIX};
use xsan_cluster::ClusterError;
use xsan_https::routes::Argument;
use xsan_types::{NodeId, PoolId, VolumeId};

/// The parameters of a route's path, in their order.
pub(crate) struct Path<T>(pub T);

impl<Q, B, T> Argument<Q, B> for Path<T> {}

impl<T: DeserializeOwned> FromRequestParts<Admin> for Path<T> {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let invalid = |error: &dyn std::fmt::Display| ClusterError::Invalid(format!("invalid path: {error}"));
        let raw = RawPathParams::from_request_parts(parts, admin).await.map_err(|error| invalid(&error))?;
        let known = parts.extensions.get::<Rule>().zip(parts.extensions.get::<Caller>());
        let (rule, caller) = known.ok_or_else(|| invalid(&"it has no route"))?;
        let (view, mut values) = (admin.cluster.view(), Vec::<String>::new());
        let mut collection = rule.path.split('/').nth(2).unwrap_or_default();
        let reaches_trash = parts.method == Method::DELETE && rule.path == "/v1/volumes/{name}";
        for (parameter, text) in &raw {
            if parameter == "scope" {
                collection = text;
            }
            values.push(match (parameter, values.last()) {
                ("name", _) if reaches_trash => {
                    volume_name(&view, caller, text, true).map_or_else(|| volume(&view, caller, text), Ok)?
                }
                ("name", _) => resolve(&view, caller, collection, text)?,
                ("snapshot", Some(volume)) => snapshot(&view, volume, text)?,
                _ => text.to_owned(),
            });
        }
        let value: Value = if values.len() == 1 { values.concat().into() } else { values.into() };
        Ok(Self(serde_json::from_value(value).map_err(|error| invalid(&error))?))
    }
}

fn id<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.strip_prefix(ID_PREFIX)?.parse().ok()
}

/// The name of an object. What a tenant may not see gets the error of something that does not exist.
fn resolve(view: &MetaState, caller: &Caller, collection: &str, text: &str) -> Result<String, ClusterError> {
    let name = match collection {
        "volumes" | "volume" => return volume(view, caller, text),
        "trash" => return volume_name(view, caller, text, true).ok_or_else(|| ClusterError::NotInTrash(text.into())),
        "clients" if !caller.sees(text) => return Err(xsan_access::clients::unknown(text)),
        "pools" | "pool" => id(text).and_then(|id| view.pools.get(&PoolId(id))).map(|pool| &pool.name),
        "nodes" => id(text).and_then(|id| view.node(NodeId(id))).map(|node| &node.name),
        _ => None,
    };
    Ok(name.map_or_else(|| text.to_owned(), ToString::to_string))
}

/// The name of a volume that is given by its name or its ID.
pub(crate) fn volume(view: &MetaState, caller: &Caller, text: &str) -> Result<String, ClusterError> {
    volume_name(view, caller, text, false).ok_or_else(|| ClusterError::NoVolume(text.to_owned()))
}

fn volume_name(view: &MetaState, caller: &Caller, text: &str, is_trashed: bool) -> Option<String> {
    let name = match id(text).map(VolumeId) {
        Some(id) => view
            .volume(id)
            .filter(|_| view.is_trashed(id) == is_trashed)
            .inspect(|it| crate::commit::bind_name(it))?
            .name
            .as_str(),
        None => text,
    };
    // An admin may have to move a state volume out of a pool.
    let is_hidden = xsan_cluster::points::is_state_name(name) && caller.role < xsan_api::Role::Admin;
    (caller.sees(name) && !is_hidden).then(|| name.to_owned())
}

/// The name of a snapshot that is given by its name or its ID.
pub(crate) fn snapshot(view: &MetaState, volume: &str, text: &str) -> Result<String, ClusterError> {
    let Some(owner) = view.volume_named(volume) else { return Ok(text.to_owned()) };
    let id = text.strip_prefix(ID_PREFIX);
    let found = view.snapshots_of(owner.id).find(|(root, _, snapshot)| match id {
        Some(id) => format!("{}@{root}", owner.id) == id,
        None => snapshot.name.as_str() == text,
    });
    match found {
        Some((root, _, snapshot)) => {
            crate::commit::bind_name(owner);
            crate::commit::bind_snapshot(&snapshot.name, PinId { volume: owner.id, root });
            Ok(snapshot.name.to_string())
        }
        None if id.is_some() => Err(ClusterError::NoSnapshot { volume: volume.to_owned(), snapshot: text.to_owned() }),
        None => Ok(text.to_owned()),
    }
}
