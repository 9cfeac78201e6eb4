//! Creating, changing and attaching volumes. Deleting is in `trash`.

use super::handler::{Admin, Answer, Routes, done, find_volume, invalid, require};
use super::{clients, jobs, options, tenants, trash};
use crate::paths::Path;
use crate::provision::{self, NewVolume, volume_bytes};
use crate::{commit, lease};
use axum::Json;
use raft_meta::options::{Changes, ENCRYPT, QUOTA, SHARED, SPACE_RESERVATION, Tag, Target};
use raft_meta::{
    AckPolicy, AddressCommand, Command, Creation, MetaError, Name, NewObject, PoolCommand, ServiceAddress, Term,
};
use xsan_access::defaults::Content;
use xsan_api::op;
use xsan_api::socket_alias::nbd_socket;
use xsan_api::{
    Caller, ChangeVolume, CreateVolume, Done, ErrorCode, HealthCode, Role, SetAck, SetAddress, SetPool, SetQuota,
    ShareVolume, Started, VolumeDetails, VolumeSummary, command,
};
use xsan_cluster::capacity::PoolCapacity;
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::Facts;
use xsan_cluster::{ClusterError, refused};
use xsan_control::status::volume_details;
use xsan_https::guard;
use xsan_serving::protocol::ChangeSize;
use xsan_types::{ErrorKind, VolumeId, format_bytes};

/// From this fill level, garbage included, the status of one volume examines the others too.
const MAY_BE_FULL_PERCENT: u64 = 95;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::create_volume(), create_volume)
        .serve(op::change_volume(), change_volume)
        .serve(op::delete_volume(), trash::delete_volume)
        .serve(op::volume_status(), volume_status)
        .serve(op::attach_volume(), attach_volume)
        .serve(op::stand_by(), stand_by)
        .serve(op::end_standby(), end_standby)
        .serve(op::admissions(), clients::admissions)
        .serve(op::reconnect_clients(), reconnect_clients)
        .serve(op::release_clients(), clients::release)
        .serve(op::fence_clients(), clients::fence)
        .serve(op::fenced_clients(), clients::fenced)
        .serve(op::unfence_clients(), clients::unfence)
        .serve(op::set_address(), set_address)
        .serve(op::share_volume(), set_shared)
        .serve(op::set_quota(), set_quota)
        .serve(op::set_pool(), set_pool)
        .serve(op::set_ack(), set_ack)
}

async fn volume_status(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<Option<VolumeDetails>> {
    let facts = admin.cluster.facts_of(&|view| Some(view.volume_named(&name)?.id)).await;
    let details = |facts: &Facts| volume_details(facts, &name, admin.cluster.time().millis, &nbd_socket(&facts.dir));
    let found = details(&facts);
    // Whether the pool is full depends on how much of the other volumes is garbage.
    let pool = facts.view.volume_named(&name).and_then(|volume| facts.view.pools.get(&volume.pool));
    let space = pool.map(|pool| PoolCapacity::of(&facts.view, &Known::new(&facts.view, facts.reports()), pool));
    let seems_full = space.is_some_and(|space| space.taken_percent() >= MAY_BE_FULL_PERCENT)
        || found.iter().flat_map(|found| &found.volume.condition).any(|it| it.code == HealthCode::POOL_FULL);
    let mut found = if seems_full { details(&admin.cluster.facts().await) } else { found };
    if let Some(found) = &mut found {
        found.volume.source =
            crate::source_status::describe(&facts.view, VolumeId(found.volume.id)).map(|(info, _)| info);
        crate::visibility::volume_details(&caller, found);
    }
    Ok(Json(found))
}

async fn create_volume(admin: Admin, caller: Caller, Json(request): Json<CreateVolume>) -> Answer<VolumeSummary> {
    if request.address.as_ref().is_some_and(|asked| asked.address.is_some() || !asked.grants.is_empty()) {
        require(&caller, Role::Admin, "set a service address")?;
    }
    let view = admin.cluster.view();
    tenants::check_name(&view, &caller, &request.name, None)?;
    if request.incomplete.is_some() || request.copy_of.is_some() {
        guard::refuse_tenant(&caller, "create an incomplete volume")?;
    }
    let copy_of = request.copy_of.as_ref();
    let original = copy_of.filter(|it| it.cluster == view.cluster.to_string()).map(|it| VolumeId(it.volume_id));
    let content =
        copy_of.map_or(Content::Empty, |it| provision::restored(&view, &caller, original, Some(it.was_restricted)));
    let pool = provision::pool(&view, &caller, request.pool.as_deref(), request.policy.as_deref(), None)?;
    let ack = request.ack.as_deref().map(parse_ack).transpose()?;
    let size = volume_bytes(request.size)?;
    let name: Name = request.name.parse()?;
    let is_new = view.volume_named(name.as_str()).is_none();
    let policy = provision::policy(&view, &caller, request.policy.as_deref())?;
    let mut changes = Changes::from([
        options::checked(SHARED, Some(request.shared.into()))?,
        options::checked(QUOTA, request.quota_bytes)?,
        options::checked(SPACE_RESERVATION, request.space_reservation_percent)?,
        (ENCRYPT, request.encrypt.then_some(1)),
    ]);
    changes.retain(|_, value| value.is_some());
    if is_new {
        options::check_supported(&*admin.cluster, &changes).await?;
    }
    let place = request.address.as_ref().and_then(|asked| service_address(asked).transpose()).transpose()?;
    if let Some(place) = place.as_ref().filter(|_| is_new) {
        admin.cluster.check_address(request.name.clone(), place.clone()).await?;
    }
    let mark = super::incomplete::of_new_volume(&admin, request.incomplete)?;
    let object = NewObject::Volume { pool, size, ack, policy, mark, address: place };
    let creation = Creation { name, object, options: changes };
    let grants = request.address.map(|asked| asked.grants).unwrap_or_default();
    let new = NewVolume { creation, content, grants, backup: None, original, labels: request.labels };
    Ok(Json(new.create(&*admin.cluster).await?))
}

/// Parses the address of a request.
fn service_address(asked: &SetAddress) -> Result<Option<ServiceAddress>, ClusterError> {
    let Some(text) = &asked.address else { return Ok(None) };
    let mut place: ServiceAddress = text.parse().map_err(|error| ClusterError::Invalid(format!("{error}")))?;
    place.interface = asked.interface.clone().filter(|name| !name.is_empty());
    if !place.is_usable() {
        let text = format!("{:?} is not a valid interface name", place.interface.unwrap_or_default());
        return invalid(text);
    }
    Ok(Some(place))
}

async fn set_address(admin: Admin, Path(name): Path<String>, Json(request): Json<SetAddress>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?.id;
    let interface = request.interface.or_else(|| view.addresses.get(&volume)?.place.interface.clone());
    let place = service_address(&SetAddress { address: request.address, interface, grants: Vec::new() })?;
    if let Some(place) = &place {
        admin.cluster.check_address(name.clone(), place.clone()).await?;
    }
    let set = Command::ServiceAddress(AddressCommand::Set { volume, place });
    if request.grants.is_empty() {
        return admin.apply(set).await;
    }
    let changed = crate::commit::transact_batch(&*admin.cluster, |view, records, batch| {
        // The name may have passed to another volume meanwhile.
        let name = &view.volume(volume).ok_or_else(|| ClusterError::NoVolume(name.clone()))?.name;
        batch.push(set.clone());
        xsan_access::grants::add(view, records, name.as_str(), &request.grants).map(|_| Done {})
    });
    done(changed.await)
}

async fn set_option(admin: &Admin, name: &str, tag: Tag, value: Option<u64>) -> Answer<Done> {
    let volume = find_volume(&admin.cluster.view(), name)?.id;
    done(options::set(&*admin.cluster, Target::Volume(volume), [options::checked(tag, value)?].into()).await)
}

async fn set_quota(admin: Admin, Path(name): Path<String>, Json(request): Json<SetQuota>) -> Answer<Done> {
    set_option(&admin, &name, QUOTA, request.quota_bytes).await
}

async fn set_shared(admin: Admin, Path(name): Path<String>, Json(request): Json<ShareVolume>) -> Answer<Done> {
    set_option(&admin, &name, SHARED, Some(request.shared.into())).await
}

fn parse_ack(text: &str) -> Result<AckPolicy, ClusterError> {
    match text {
        "replicated" => Ok(AckPolicy::Replicated),
        "persisted" => Ok(AckPolicy::Persisted),
        other => Err(ClusterError::Invalid(format!("ack must be replicated or persisted, not {other:?}"))),
    }
}

async fn set_ack(admin: Admin, Path(name): Path<String>, Json(request): Json<SetAck>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?.id;
    if let Some((policy, _)) = view.policy_of(volume).filter(|(_, terms)| terms.contains_key(&Term::Ack)) {
        let text = format!(
            "policy {policy} sets the ack mode of this volume; change it with `{}`",
            command!("policy set {} --ack {}", policy, request.ack)
        );
        return invalid(text);
    }
    admin.apply(Command::SetVolumePolicy { volume, ack: parse_ack(&request.ack)? }).await
}

async fn set_pool(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<SetPool>,
) -> Answer<Started> {
    let view = admin.cluster.view();
    let pool = tenants::usable_pool(&view, &caller, &request.pool)?;
    let volume = find_volume(&view, &name)?;
    if let Some(wanted) = view.pool_of_policy(volume.id).filter(|wanted| *wanted != pool) {
        let (policy, _) = view.policy_of(volume.id).ok_or(MetaError::NoPolicy)?;
        let wanted = view.pools.get(&wanted).map_or("", |pool| pool.name.as_str());
        return invalid(format!(
            "policy {policy} places this volume in pool {wanted}; run `{}`, or \
             `{}`",
            command!("policy set {} --pool POOL", policy),
            command!("volume set {} --no-policy", volume.name)
        ));
    }
    if volume.pool == pool {
        return Ok(Json(Started::default()));
    }
    if !request.allow_less_redundancy {
        let retry = command!("volume set {} --pool {}", volume.name, request.pool);
        crate::redundancy::check_move(&view, volume, pool, &retry)?;
    }
    let work = jobs::Work::Move { volume: volume.id, from: volume.pool, to: pool };
    let command = PoolCommand::Change { volume: volume.id, pool }.into();
    Ok(Json(jobs::track(&*admin.cluster, &caller, work, &name, vec![command]).await?))
}

async fn change_volume(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<ChangeVolume>,
) -> Answer<Done> {
    if request.shrink {
        require(&caller, Role::Admin, "shrink a volume")?;
    }
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?;
    let (id, old) = (volume.id, volume.register().size);
    xsan_cluster::replicas::refuse(&view, id)?;
    let resize = async {
        let Some(size) = request.size.map(volume_bytes).transpose()? else { return Ok(()) };
        if size < old && !request.shrink {
            let (from, to) = (format_bytes(old), format_bytes(size));
            let message =
                format!("shrinking volume {name:?} from {from} to {to} would discard the data beyond the new size");
            let next_step = match caller.role < Role::Admin {
                true => "only an admin can shrink a volume",
                false => "if you do not need that data, repeat the command with `--shrink`",
            };
            return Err(refused(ErrorKind::Invalid, message, next_step).with_code(xsan_api::ErrorCode::WouldShrink));
        }
        if let Some(serving) = admin.cluster.serving().filter(|_| size < old) {
            serving.refuse_disconnected(volume).await?;
        }
        let resized = Box::pin(async {
            admin.serving()?.change_size(&name, ChangeSize { volume: id, size, only_grows: size >= old }).await
        });
        let resized = async {
            if size >= old {
                return resized.await;
            }
            commit::begin(&*admin.cluster).await?;
            lease::cancellable(&*admin.cluster, resized).await
        };
        provision::with_reserved_size(&*admin.cluster, &caller, id, size, resized).await
    };
    let Some(new) = request.name.as_ref().filter(|new| **new != name) else { return done(resize.await) };
    tenants::check_name(&view, &caller, new, Some(&name))?;
    super::incomplete::refuse(&view, id, &name)?;
    super::backup_schedules::check_rename(&caller, &view, id)?;
    super::guests::check_name(&caller, &view, id, new)?;
    // After a reconnect, clients would find no disk or another one.
    let in_use = |clients| {
        let text = format!(
            "volume {name} is in use under this name by {}; disconnect all clients before you rename it",
            xsan_api::text::counted(clients, "connected client")
        );
        ClusterError::Invalid(text).with_code(ErrorCode::InUse)
    };
    let rename = async {
        let new_name: Name = new.parse()?;
        // The metadata catches a concurrent request.
        view.volume_named(new).is_none().ok_or_else(|| ClusterError::VolumeExists(new.clone()))?;
        resize.await?;
        let rename = Command::RenameVolume { volume: id, name: new_name };
        clients::commit_unless_opened(&*admin.cluster, id, rename, &Done {}).await?;
        admin.cluster.renamed(id, new);
        Ok(())
    };
    clients::refuse_mapped_snapshots(&*admin.cluster, volume, None).await?;
    done(clients::while_unused(&*admin.cluster, volume, in_use, rename).await)
}

async fn attach_volume(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(admin.serving()?.attach_if(&name, || lease::check_awaited(&*admin.cluster).is_ok()).await)
}

async fn stand_by(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    if admin.cluster.own_node().is_none() {
        return invalid("all nodes run in one process, so a live migration does not need to move the volume");
    }
    done(admin.serving()?.stand_by(&name).await)
}

async fn end_standby(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    admin.serving()?.end_standby(volume);
    Ok(Json(Done {}))
}

async fn reconnect_clients(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(admin.serving()?.reconnect_all_clients(&name).await)
}
