//! Every operation of the admin API, declared once (docs/design/management.md#operations). The comment of each is its summary.
//!
//! `METHOD "path" name(path parameters; body) ? query -> response, lowest role.further rules;`

mod declare;

use self::declare::operations;
use crate::operation::Guard;
use crate::*;
use hyper::body::Bytes;
use serde_json::{Map, Value};

operations! {
    // Access to volumes
    /// List NBD clients
    GET "/v1/clients" list_clients() ? PageQuery -> Vec<ClientInfo>, Admin.for_tenants();
    /// Show an NBD client
    GET "/v1/clients/{name}" show_client(name) -> ClientInfo, Admin.for_tenants();
    /// Create an NBD client
    POST "/v1/clients" create_client(; CreateClient) -> IssuedCertificate, Admin.for_tenants().audits("name");
    /// Delete an NBD client and its grants
    DELETE "/v1/clients/{name}" delete_client(name) -> Done, Admin.for_tenants();
    /// Issue another certificate for a client
    POST "/v1/clients/{name}/rotate" rotate_client(name; RotateClient) -> IssuedCertificate, Admin.for_tenants();
    /// Revoke all but the newest certificate of a client
    POST "/v1/clients/{name}/retire" retire_certificates(name) -> ClientInfo, Admin.for_tenants();
    /// Revoke all certificates of a client
    POST "/v1/clients/{name}/revoke" revoke_client(name) -> ClientInfo, Admin.for_tenants();
    /// List the grants of all volumes
    GET "/v1/access" list_access() ? PageQuery -> ClusterAccess, Admin;
    /// Set the access to volumes without grants
    PATCH "/v1/access" set_default_access(; SetDefaultAccess) -> Done, Admin.audits("default");
    /// List the grants of a volume
    // Operators need them for the definition of a guest's disk.
    GET "/v1/volumes/{name}/grants" list_grants(name) -> VolumeAccess, Operator.for_tenants();
    /// Add or change a grant
    POST "/v1/volumes/{name}/grants" add_grant(name; Grant) -> VolumeAccess,
        Admin.for_tenants().audits("kind name network user");
    /// Remove a grant
    DELETE "/v1/volumes/{name}/grants" remove_grant(name; Grantee) -> VolumeAccess,
        Admin.for_tenants().audits("kind name network user");
    /// Return a volume to the default access
    POST "/v1/volumes/{name}/grants/reset" reset_grants(name) -> VolumeAccess, Admin;
    /// Offer a volume to a running guest of this host
    POST "/v1/volumes/{name}/offer" offer_volume(name; VolumeOffer) -> Done, Admin.audits("guest");
    /// Withdraw the offer of a volume
    DELETE "/v1/volumes/{name}/offer" withdraw_offer(name; VolumeOffer) -> Done, Admin.audits("guest");
    /// List the default grants of a pool or policy
    GET "/v1/default-grants/{scope}/{name}" list_default_grants(scope, name) -> DefaultGrants, Operator;
    /// Add or change a default grant
    POST "/v1/default-grants/{scope}/{name}" add_default_grant(scope, name; Grant) -> DefaultGrants,
        Admin.audits("kind name network user");
    /// Remove a default grant
    DELETE "/v1/default-grants/{scope}/{name}" remove_default_grant(scope, name; Grantee) -> DefaultGrants,
        Admin.audits("kind name network user");

    // API tokens
    /// Show the caller's name and role
    GET "/v1/whoami" whoami() -> Caller, Viewer.for_tenants();
    /// Show the certificate of the cluster's CA
    GET "/v1/ca" show_ca() -> ClusterCa, Viewer.for_tenants();
    /// List API tokens
    GET "/v1/api-tokens" list_api_tokens() ? PageQuery -> Vec<ApiTokenInfo>, Admin;
    /// Show an API token
    GET "/v1/api-tokens/{name}" show_api_token(name) -> ApiTokenInfo, Admin;
    /// Log in to the console
    POST "/v1/login" log_in() -> Caller, Viewer;
    /// Create an API token
    POST "/v1/api-tokens" create_api_token(; CreateApiToken) -> CreatedApiToken, Admin.audits("name role");
    /// Revoke an API token
    DELETE "/v1/api-tokens/{name}" revoke_api_token(name) -> Done, Admin;

    // Logs
    /// Search the audit log
    GET "/v1/audit" search_audit_log() ? AuditQuery -> AuditPage, Admin;
    /// Search the events of this node
    GET "/v1/events/history" search_events() ? EventQuery -> EventPage, Viewer;

    // Backup schedules
    /// List backup schedules
    GET "/v1/backup-schedules" list_backup_schedules() ? PageQuery -> Vec<BackupScheduleInfo>, Viewer;
    /// Show a backup schedule
    GET "/v1/backup-schedules/{name}" show_backup_schedule(name) -> BackupScheduleInfo, Viewer;
    /// Create or change a backup schedule
    POST "/v1/backup-schedules/{name}" set_backup_schedule(name; SetBackupSchedule) -> BackupScheduleSet,
        Admin.audits("excluded_guests freeze guest nodes place time_zone verify_depth volume_label volumes");
    /// Delete a backup schedule
    DELETE "/v1/backup-schedules/{name}" delete_backup_schedule(name) -> Done, Admin.guarded(Guard::Caller);
    /// Run a backup schedule now
    // Every run prunes, so repeated runs would replace all older backups.
    POST "/v1/backup-schedules/{name}/run" run_backup_schedule(name) -> BackupRequested, Admin;
    /// Verify the backups of a schedule now
    // A full verification reads the entire repository, which can cost money.
    POST "/v1/backup-schedules/{name}/verify" verify_backup_schedule(name) -> BackupRequested, Admin;

    // Certificates
    /// List the certificates of nodes
    GET "/v1/certificates" list_certificates() -> Vec<NodeCertificateInfo>, Viewer;
    /// Rotate the certificates of nodes
    POST "/v1/certificates/rotate" rotate_certificates(; RotateCertificates) -> Vec<NodeCertificateInfo>,
        Admin.audits("nodes");

    // Device classes
    /// Change the class of devices
    POST "/v1/device-classes" set_device_class(; SetDeviceClass) -> ClassPlan, Admin.audits("class devices");
    /// Change the classes of a pool
    POST "/v1/pools/{name}/classes" set_pool_classes(name; SetPoolClasses) -> ClassPlan,
        Admin.audits("class journal_class");

    // Devices
    /// Add or replace a disk
    POST "/v1/devices" add_device(; AddDevice) -> AddedDevice, Admin.audits("class node path replaces");
    /// Remove a device
    DELETE "/v1/devices/{id}" remove_device(id; RemoveDevice) ? RemoveDeviceQuery -> RemovedDevice, Admin;
    /// Start a job that evacuates and removes a device
    POST "/v1/devices/{id}/removal" start_removal(id; RemoveDevice) ? RemoveDeviceQuery -> StartedRemoval, Admin;
    /// List the volumes that depend on a device
    GET "/v1/devices/{id}/data-loss" device_data_loss(id) ? LossQuery -> Vec<AtRisk>, Viewer;

    // Disks
    /// List the block devices of a node's host
    GET "/v1/nodes/{name}/disks" list_disks(name) -> Vec<HostDisk>, Admin;

    // Guests
    /// List the guests of all hosts, with their protection
    GET "/v1/guests" list_guests() ? GuestQuery -> Vec<GuestInfo>, Viewer;
    /// Show a guest
    GET "/v1/guests/{name}" show_guest(name) ? GuestQuery -> GuestInfo, Viewer;
    /// Show the definition of a guest, as its host last read it or in a recovery point
    GET "/v1/guests/{name}/definition" guest_definition(name) ? PointQuery -> GuestDefinition, Admin;
    /// List the recovery points that a guest has in snapshots
    GET "/v1/guests/{name}/points" list_guest_points(name) -> Vec<GuestPoint>, Viewer;
    /// Create a recovery point of a guest in snapshots
    POST "/v1/guests/{name}/points" create_guest_point(name; CreateGuestPoint) -> GuestPoint,
        Operator.audits("name freeze");
    /// Delete such a recovery point
    DELETE "/v1/guests/{name}/points/{point}" delete_guest_point(name, point) -> Done, Operator;
    /// Begin to roll a stopped guest back
    POST "/v1/guests/{name}/rollback" begin_rollback(name; BeginRollback) -> Rollback, Admin.audits("point");
    /// Finish the rollback of a guest, and open its volumes to clients
    POST "/v1/guests/{name}/rollback/finish" finish_rollback(name; MarkComplete) -> Done, Admin;
    /// List the rules that turn restarts of guests on or off
    GET "/v1/restart-rules" list_restart_rules() -> Vec<RestartRule>, Viewer;
    /// Turn restarts on or off, and list the guests that this selects
    POST "/v1/restart-rules" set_restart_rule(; RestartRule) -> Vec<GuestInfo>, Admin.audits("guest volume_label");
    /// Show what the deputy of this daemon needs
    GET "/v1/guard" guard_orders() ? DeputyLease -> GuardOrders, Admin;

    // Histories of the metadata
    /// Confirm that no host was restored, so that garbage is freed without the missing hosts
    POST "/v1/cluster/confirm-history" confirm_history() -> ConfirmedHistory, Admin;

    // Incomplete volumes
    /// Mark a volume as incomplete
    POST "/v1/volumes/{name}/incomplete" mark_incomplete(name; MarkIncomplete) -> Done, Admin.audits("operation");
    /// Mark a volume as complete
    DELETE "/v1/volumes/{name}/incomplete" mark_complete(name; MarkComplete) -> Done, Operator;

    // Jobs
    /// List the jobs that callers and schedules have started
    GET "/v1/jobs" list_jobs() ? JobQuery -> Vec<JobInfo>, Viewer.for_tenants();
    /// Show a job, or wait for its end
    GET "/v1/jobs/{job}" show_job(job) ? WaitQuery -> JobInfo, Viewer.for_tenants();
    /// Cancel a job
    POST "/v1/jobs/{job}/cancel" cancel_job(job) -> JobInfo, Operator.for_tenants();
    /// Stop reporting a failed job as a health problem
    POST "/v1/jobs/{job}/dismiss" dismiss_job(job) -> JobInfo, Operator.for_tenants();

    // Keys
    /// Check which cluster keys the hosts have
    // Not for viewers: it runs the key command on every host, without a rate limit.
    GET "/v1/keys" key_status() -> KeyStatus, Admin;
    /// Rotate the cluster key
    POST "/v1/keys/rotate" rotate_key(; RotateKey) -> KeyRotation, Admin.guarded(Guard::Caller);
    /// Check that this host has the key that a volume needs
    GET "/v1/volumes/{name}/key" check_volume_key(name) -> Done, Operator;

    // Labels
    /// Change the labels of a volume
    PATCH "/v1/volumes/{name}/labels" label_volume(name; ChangeLabels) -> Labels, Operator.for_tenants();
    /// Change the labels of a snapshot
    PATCH "/v1/volumes/{name}/snapshots/{snapshot}/labels" label_snapshot(name, snapshot; ChangeLabels) -> Labels,
        Operator.for_tenants();

    // Locations
    /// Show which devices hold a volume's data
    GET "/v1/volumes/{name}/locations" list_locations(name) -> Vec<DataLocation>, Viewer;
    /// List the addresses at which a volume can be opened
    GET "/v1/volumes/{name}/endpoints" list_endpoints(name) -> Vec<Endpoint>, Viewer.for_tenants();

    // Metrics
    /// Show this host's metrics in the Prometheus format
    GET "/metrics" metrics() -> String, Viewer;

    // Nodes
    /// List join tokens
    GET "/v1/tokens" list_join_tokens() -> Vec<TokenInfo>, Admin;
    /// Create a join token
    POST "/v1/tokens" create_join_token(; CreateToken) -> JoinToken, Admin;
    /// Revoke a join token
    DELETE "/v1/tokens/{number}" revoke_join_token(number) -> Done, Admin;
    /// Rename a node
    PATCH "/v1/nodes/{name}" rename_node(name; RenameNode) -> Done, Admin.audits("name");
    /// Remove a node
    DELETE "/v1/nodes/{name}" remove_node(name) ? RemoveNodeQuery -> Done, Admin;
    /// List the volumes that depend on a node's devices
    GET "/v1/nodes/{name}/data-loss" node_data_loss(name) ? LossQuery -> Vec<AtRisk>, Viewer;
    /// Drain a node, or cancel that
    POST "/v1/nodes/{name}/drain" drain_node(name; DrainNode) -> Started, Operator;
    /// Begin or end maintenance mode
    POST "/v1/nodes/{name}/maintenance" set_maintenance(name; Maintenance) -> Done, Operator;
    /// Count the journals that are leaving a node
    GET "/v1/nodes/{name}/journals" moving_journals(name) -> MovingJournals, Viewer;
    /// Stop a node of a test cluster
    POST "/v1/nodes/{name}/stop" stop_node(name; StopNode) -> Done, Admin;
    /// Start a node of a test cluster
    POST "/v1/nodes/{name}/start" start_node(name) -> Done, Admin;

    // Notifications
    /// List the targets of notifications
    GET "/v1/notification-targets" list_notification_targets() -> Vec<NotificationTargetInfo>, Admin;
    /// Add a target of notifications
    POST "/v1/notification-targets" add_notification_target(; CreateNotificationTarget) -> NotificationTargetInfo,
        Admin.audits("kind name security to user");
    /// Remove a target of notifications
    DELETE "/v1/notification-targets/{name}" remove_notification_target(name) -> Done, Admin;
    /// Send a test message
    POST "/v1/notification-targets/{name}/test" test_notification_target(name; TestNotification) -> Vec<NotificationTest>,
        Admin;
    /// List the problems that cause no notifications
    GET "/v1/mutes" list_mutes() -> Vec<MuteInfo>, Viewer;
    /// Mute a problem for a time, or end that
    POST "/v1/mutes" mute_problem(; MuteProblem) -> MuteInfo, Admin.audits("code subject");

    // Lists of objects
    /// List volumes
    GET "/v1/volumes" list_volumes() ? VolumeQuery -> Vec<VolumeSummary>, Viewer.for_tenants();
    /// Show a volume
    GET "/v1/volumes/{name}" show_volume(name) -> VolumeSummary, Viewer.for_tenants();
    /// List pools
    GET "/v1/pools" list_pools() ? PageQuery -> Vec<PoolSummary>, Viewer.for_tenants();
    /// Show a pool
    GET "/v1/pools/{name}" show_pool(name) -> PoolSummary, Viewer;
    /// List nodes
    GET "/v1/nodes" list_nodes() ? NodeQuery -> Vec<NodeSummary>, Viewer;
    /// Show a node
    GET "/v1/nodes/{name}" show_node(name) -> NodeSummary, Viewer;
    /// List devices
    GET "/v1/devices" list_devices() ? DeviceQuery -> Vec<DeviceSummary>, Viewer;
    /// Show a device
    GET "/v1/devices/{id}" show_device(id) -> DeviceSummary, Viewer;

    // Options
    /// List the options of a volume, pool or policy
    GET "/v1/options/{scope}/{name}" list_options(scope, name) -> Vec<OptionInfo>, Viewer;
    /// Change the options of a volume, pool or policy
    PATCH "/v1/options/{scope}/{name}" set_options(scope, name; SetOptions) -> Vec<OptionInfo>, Operator;

    // Support
    /// Download the support bundle of this host
    POST "/v1/support-bundle" support_bundle() -> Bytes, Admin;

    // Policies
    /// List policies
    GET "/v1/policies" list_policies() ? PageQuery -> Vec<PolicyInfo>, Viewer;
    /// Show a policy
    GET "/v1/policies/{name}" show_policy(name) -> PolicyInfo, Viewer;
    /// Create a policy
    POST "/v1/policies" create_policy(; CreatePolicy) -> PolicyInfo, Admin.audits("ack name pool");
    /// Change a policy
    PATCH "/v1/policies/{name}" change_policy(name; ChangePolicy) -> Done, Admin.audits("ack pool");
    /// Delete a policy
    DELETE "/v1/policies/{name}" delete_policy(name) -> Done, Admin;
    /// Show the reservable IOPS
    GET "/v1/reservable" reservable() -> Reservable, Viewer;
    /// Set the reservable IOPS
    POST "/v1/reservable" set_reservable(; SetReservable) -> Done, Admin;
    /// Set the policy of a pool
    POST "/v1/pools/{name}/policy" set_pool_policy(name; SetPolicy) -> Done, Admin.audits("policy");
    /// Set the policy of a volume
    POST "/v1/volumes/{name}/policy" set_volume_policy(name; SetPolicy) -> Done, Operator.audits("policy");

    // Pools
    /// Create a pool
    POST "/v1/pools" create_pool(; CreatePool) -> PoolSummary,
        Admin.audits("class failure_domain journal_class name on_full scheme unprotected_writes");
    /// Change a pool
    PATCH "/v1/pools/{name}" change_pool(name; ChangePool) -> Done, Admin.audits("on_full unprotected_writes");
    /// Delete a pool
    DELETE "/v1/pools/{name}" delete_pool(name) -> Done, Admin;

    // Replication
    /// Invite a second site
    POST "/v1/replication/invitations" invite_site(; InviteSite) -> SiteInvitation, Admin.audits("name");
    /// List the other sites
    GET "/v1/replication/peers" list_sites() -> Vec<SiteInfo>, Viewer;
    /// Accept the invitation of another site
    POST "/v1/replication/peers" accept_site(; AcceptSite) -> SiteInfo, Admin.audits("name pool");
    /// Change the settings of another site
    PATCH "/v1/replication/peers/{name}" change_site(name; ChangeSite) -> SiteInfo, Admin.audits("pool");
    /// End the access of another site
    DELETE "/v1/replication/peers/{name}" remove_site(name) -> Done, Admin;
    /// List the replication groups
    GET "/v1/replication/groups" list_groups() -> Vec<ReplicationInfo>, Viewer;
    /// Replicate a group of volumes
    POST "/v1/replication/groups" create_group(; CreateReplication) -> ReplicationInfo,
        Admin.audits("excluded_guests guest name peer volumes");
    /// Show a replication group and its recovery points
    GET "/v1/replication/groups/{name}" show_group(name) -> ReplicationInfo, Viewer;
    /// Change a replication group
    PATCH "/v1/replication/groups/{name}" change_group(name; ChangeReplication) -> ReplicationInfo,
        Admin.audits("guest volumes");
    /// Stop replicating a group
    DELETE "/v1/replication/groups/{name}" delete_group(name) -> Done, Admin;
    /// Give up the role of the primary
    POST "/v1/replication/groups/{name}/demote" demote_group(name) ? DemoteQuery -> ReplicationInfo,
        Admin.guarded(Guard::Caller);
    /// Make this site the primary
    POST "/v1/replication/groups/{name}/promote" promote_group(name; PromoteReplication) -> ReplicationInfo,
        Admin.guarded(Guard::Caller).audits("point");
    /// Clone a recovery point
    POST "/v1/replication/groups/{name}/test" test_group(name; TestReplication) -> TestedReplication,
        Admin.audits("point");
    /// Show the definition of a replicated guest
    GET "/v1/replication/groups/{name}/guest" replicated_guest(name) ? PointQuery -> GuestDefinition, Admin;

    // Recoveries
    /// List the failovers, handovers and drills of the last week, the newest first
    GET "/v1/recoveries" list_recoveries() -> Vec<RecoveryInfo>, Viewer;
    /// Plan or start a failover, a handover or a drill
    POST "/v1/recoveries" start_recovery(; StartRecovery) -> RecoveryInfo, Admin.audits("kind names backup_schedule network");
    /// Show a recovery by the ID of its job
    GET "/v1/recoveries/{name}" show_recovery(name) -> RecoveryInfo, Viewer;
    /// List the schedules of drills
    GET "/v1/drill-schedules" list_drill_schedules() -> Vec<DrillSchedule>, Viewer;
    /// Set or remove the schedule of a drill
    POST "/v1/drill-schedules" set_drill_schedule(; DrillSchedule) -> Done, Admin;

    // Repositories
    /// List backup repositories
    GET "/v1/repositories" list_repositories() ? PageQuery -> Vec<RepositoryInfo>, Viewer.for_tenants();
    /// Show a backup repository
    GET "/v1/repositories/{name}" show_repository(name) -> RepositoryInfo, Viewer.for_tenants();
    /// Add a backup repository
    POST "/v1/repositories" add_repository(; CreateRepository) -> RepositoryInfo, Admin.audits("name place");
    /// Forget a backup repository; its backups stay
    DELETE "/v1/repositories/{name}" remove_repository(name) -> Done, Admin;
    /// List the backups in a repository
    GET "/v1/repositories/{name}/backups" list_backups(name) ? BackupQuery -> Vec<BackupInfo>, Viewer.for_tenants();
    /// Show a backup
    GET "/v1/repositories/{name}/backups/{id}" show_backup(name, id) -> BackupInfo, Viewer.for_tenants();
    /// Restore a backup to a new volume
    POST "/v1/repositories/{name}/backups/{id}/restore" restore_backup(name, id; RestoreBackup) -> JobInfo,
        Operator.for_tenants().audits("name policy pool");
    /// Restore the backup of a guest, and define the guest on a host
    POST "/v1/repositories/{name}/guests/{id}/restore" restore_guest(name, id; RestoreGuest) -> JobInfo,
        Admin.audits("name node policy pool");
    /// Back up a volume
    POST "/v1/volumes/{name}/backups" back_up_volume(name; CreateBackup) -> JobInfo,
        Operator.for_tenants().audits("snapshot");

    // Lost data
    /// Check a volume for lost data
    // These two open the volume and cause I/O.
    GET "/v1/volumes/{name}/lost" lost_data(name) -> LostData, Operator;
    /// Read a volume to find unreadable ranges
    GET "/v1/volumes/{name}/unreadable" unreadable(name) ? UnreadableQuery -> Unreadable, Operator;
    /// Clear the suspect mark of a volume
    DELETE "/v1/volumes/{name}/suspect" clear_suspect(name) ? ClearQuery -> Done, Admin;
    /// Show the progress of a salvage
    GET "/v1/volumes/{name}/salvage" salvage_status(name) -> SalvageStatus, Viewer;
    /// Salvage another volume into this one
    // It copies data to a volume that other clients may be able to read.
    POST "/v1/volumes/{name}/salvage" salvage_volume(name; SalvageVolume) -> Salvaged, Admin.audits("source");

    // The API itself
    /// Show the OpenAPI document
    GET "/v1/openapi.json" openapi() -> Map<String, Value>, Viewer.for_tenants();

    // Shutdown
    /// Stop all daemons of the cluster in order
    // It works without a quorum, and on a halted host.
    POST "/v1/cluster/shutdown" shut_down(; ShutDown) -> ShutdownReport, Admin;

    // Snapshots
    /// List all snapshots
    GET "/v1/snapshots" list_snapshots() ? SnapshotQuery -> Vec<SnapshotInfo>, Viewer.for_tenants();
    /// Create a snapshot
    POST "/v1/snapshots" create_snapshot(; CreateSnapshot) -> CreatedSnapshot,
        Operator.for_tenants().audits("name volumes");
    /// List the snapshots of a volume
    GET "/v1/volumes/{name}/snapshots" list_volume_snapshots(name) ? SnapshotQuery -> Vec<SnapshotInfo>,
        Viewer.for_tenants();
    /// Show a snapshot
    GET "/v1/volumes/{name}/snapshots/{snapshot}" show_snapshot(name, snapshot) -> SnapshotInfo, Viewer.for_tenants();
    /// Delete a snapshot
    DELETE "/v1/volumes/{name}/snapshots/{snapshot}" delete_snapshot(name, snapshot) -> Done, Operator.for_tenants();
    /// Lock a snapshot
    POST "/v1/volumes/{name}/snapshots/{snapshot}/lock" lock_snapshot(name, snapshot; LockSnapshot) -> Done,
        Operator.for_tenants();
    /// Roll back a volume
    POST "/v1/volumes/{name}/snapshots/{snapshot}/rollback" roll_back(name, snapshot) -> RolledBack,
        Operator.for_tenants().guarded(Guard::Clients);
    /// Clone a snapshot
    POST "/v1/volumes/{name}/snapshots/{snapshot}/clone" clone_snapshot(name, snapshot; CloneSnapshot) -> VolumeSummary,
        Operator.for_tenants().audits("name policy pool");
    /// Flatten a clone
    POST "/v1/volumes/{name}/flatten" flatten_volume(name) -> Started, Operator.for_tenants();
    /// Set the snapshot schedule of a volume
    POST "/v1/volumes/{name}/schedule" set_snapshot_schedule(name; ChangeSchedule) -> Done,
        Operator.audits("time_zone");
    /// List the snapshot schedules of guests, labels and several volumes
    GET "/v1/snapshot-schedules" list_snapshot_schedules() -> Vec<BackupScheduleInfo>, Viewer;
    /// Set or remove such a schedule
    POST "/v1/snapshot-schedules" set_selected_schedule(; SetSnapshotSchedule) -> Done,
        Operator.audits("volumes volume_label guest excluded_guests freeze time_zone");

    // Sources
    /// Create a volume that is usable while its source is copied
    POST "/v1/imports" import_volume(; CreateImport) -> JobInfo,
        Admin.audits("id kind name path place policy pool source");
    /// Name another location of a volume's source
    PATCH "/v1/volumes/{name}/source" move_source(name; MoveSource) -> Done, Admin.audits("id kind path place source");
    /// Give up the source of a volume
    DELETE "/v1/volumes/{name}/source" give_up_source(name; GiveUpSource) -> Done, Admin;

    // Status
    /// Show the status of the cluster
    GET "/v1/status" status() -> ClusterStatus, Viewer;
    /// List the recent events of this host
    GET "/v1/events" recent_events() ? EventsQuery -> Vec<Event>, Viewer;
    /// Predict the effect of losing nodes
    POST "/v1/what-if" what_if(; WhatIf) -> Outlook, Viewer;
    /// Start a scrub on all nodes
    POST "/v1/scrub" start_scrub() -> ScrubStarted, Operator;
    /// Pause or resume a background job
    PATCH "/v1/jobs/{job}" pause_job(job; PauseJob) -> Done, Operator;

    // Telemetry
    /// Show the shared status, with the health of disks
    GET "/v1/overview" overview() -> Overview, Viewer;
    /// Predict the loss of nodes from the shared status
    GET "/v1/overview/what-if" overview_what_if() ? WhatIfQuery -> Outlook, Viewer;
    /// List the trash from the shared status
    GET "/v1/overview/trash" overview_trash() -> Vec<TrashedVolume>, Viewer;
    /// Show the guest I/O of the last hour or day
    GET "/v1/history" cluster_history() ? HistoryQuery -> History, Viewer;
    /// Show the past I/O of a volume
    GET "/v1/volumes/{name}/history" volume_history(name) ? HistoryQuery -> History, Viewer.for_tenants();
    /// Show the past guest I/O of a pool
    GET "/v1/pools/{name}/history" pool_history(name) ? HistoryQuery -> History, Viewer;
    /// Show the past guest I/O of a node
    GET "/v1/nodes/{name}/history" node_history(name) ? HistoryQuery -> History, Viewer;
    /// Show the shared status of a pool
    GET "/v1/pools/{name}/status" pool_status(name) -> PoolStatus, Viewer;
    /// Show the shared status of a node
    GET "/v1/nodes/{name}/status" node_status(name) -> NodeStatus, Viewer;
    /// Check whether a node can be drained
    GET "/v1/nodes/{name}/drain" can_drain(name) -> Feasibility, Viewer;
    /// Check whether the data of a device fits elsewhere
    GET "/v1/devices/{id}/removal" can_evacuate(id) -> Feasibility, Viewer;
    /// Compare redundancy schemes for a new pool
    GET "/v1/schemes" compare_schemes() ? SchemesQuery -> Schemes, Viewer;
    /// Show the clients and the latency of a volume
    GET "/v1/volumes/{name}/activity" volume_activity(name) -> VolumeActivity, Viewer;
    /// List the scheduled backups of a volume
    GET "/v1/volumes/{name}/backups" volume_backups(name) -> VolumeBackups, Viewer;
    /// Show the libvirt XML of a volume
    GET "/v1/volumes/{name}/libvirt" libvirt_disk(name) -> LibvirtDisk, Viewer;

    // Tenants
    /// List tenants
    GET "/v1/tenants" list_tenants() ? PageQuery -> Vec<TenantInfo>, Viewer.for_tenants();
    /// Show a tenant
    GET "/v1/tenants/{name}" show_tenant(name) -> TenantInfo, Viewer.for_tenants();
    /// Create a tenant
    POST "/v1/tenants" create_tenant(; CreateTenant) -> TenantInfo, Admin.audits("name policy");
    /// Change the limits of a tenant
    PATCH "/v1/tenants/{name}" change_tenant(name; TenantSettings) -> TenantInfo, Admin.audits("policy");
    /// Delete a tenant and revoke its tokens
    DELETE "/v1/tenants/{name}" delete_tenant(name) -> Done, Admin;

    // Tiers
    /// List cold tiers
    GET "/v1/tiers" list_tiers() -> Vec<TierInfo>, Viewer;
    /// Set or recall the cold tier of a pool
    POST "/v1/pools/{name}/tier" set_tier(name; SetTier) -> Done, Admin.audits("place");

    // Traits
    /// Show the settings and marks that a backup of a volume stores
    GET "/v1/volumes/{name}/traits" volume_traits(name) -> VolumeTraits, Operator;
    /// Give a restored volume the settings and marks that it lacks
    PATCH "/v1/volumes/{name}/traits" add_volume_traits(name; VolumeTraits) -> AddedTraits, Operator.audits("policy");

    // Trash
    /// List deleted volumes
    GET "/v1/trash" list_trash() ? TrashQuery -> Vec<TrashedVolume>, Viewer.for_tenants();
    /// Show a deleted volume
    GET "/v1/trash/{name}" show_trashed(name) -> TrashedVolume, Viewer.for_tenants();
    /// Restore a deleted volume
    POST "/v1/trash/{name}/restore" restore_volume(name; RestoreVolume) -> RestoredVolume,
        Operator.for_tenants().audits("name");
    /// Delete a volume in the trash permanently
    POST "/v1/trash/{name}/purge" purge_volume(name; PurgeVolume) -> Done, Admin.for_tenants();

    // Upgrade
    /// Show the progress of an upgrade
    GET "/v1/upgrade" upgrade_status() -> UpgradeStatus, Viewer;
    /// Hold the feature version
    POST "/v1/upgrade/hold" hold_upgrade() -> UpgradeStatus, Admin.guarded(Guard::Caller);
    /// End a hold and raise the feature version
    POST "/v1/upgrade/finalize" finalize_upgrade(; FinalizeUpgrade) -> UpgradeStatus,
        Admin.guarded(Guard::Caller).audits("without");

    // Volumes
    /// Create a volume
    POST "/v1/volumes" create_volume(; CreateVolume) -> VolumeSummary,
        Operator.for_tenants().audits("ack address interface kind name network operation policy pool user");
    /// Resize or rename a volume
    PATCH "/v1/volumes/{name}" change_volume(name; ChangeVolume) -> Done,
        Operator.for_tenants().guarded(Guard::Clients).audits("name");
    /// Delete a volume
    DELETE "/v1/volumes/{name}" delete_volume(name; DeleteVolume) -> DeletedVolume,
        Operator.for_tenants().guarded(Guard::Clients);
    /// Show the status of a volume
    GET "/v1/volumes/{name}/status" volume_status(name) -> Option<VolumeDetails>, Viewer.for_tenants();
    /// Move a volume to this host
    POST "/v1/volumes/{name}/attach" attach_volume(name) -> Done, Operator.guarded(Guard::Clients);
    /// Prepare this host for a live migration
    POST "/v1/volumes/{name}/standby" stand_by(name) -> Done, Operator.guarded(Guard::Caller);
    /// End the preparation for a live migration
    DELETE "/v1/volumes/{name}/standby" end_standby(name) -> Done, Operator;
    /// Show the admission counter
    GET "/v1/volumes/{name}/admissions" admissions(name) -> Admissions, Viewer.for_tenants();
    /// Make the clients of a volume reconnect
    POST "/v1/volumes/{name}/reconnect" reconnect_clients(name) -> Done, Operator.for_tenants().guarded(Guard::Caller);
    /// Release disconnected clients
    POST "/v1/volumes/{name}/release" release_clients(name; ReleaseClients) -> ReleasedClients,
        Operator.for_tenants().guarded(Guard::Caller).audits("client");
    /// Fence clients of a volume
    POST "/v1/volumes/{name}/fence" fence_clients(name) ? FenceClients -> ReleasedClients,
        Operator.guarded(Guard::Clients).audits("client node");
    /// List the fenced clients of a volume
    GET "/v1/volumes/{name}/fence" fenced_clients(name) -> FencedClients, Viewer;
    /// Let fenced clients write again
    DELETE "/v1/volumes/{name}/fence" unfence_clients(name; UnfenceClients) -> FencedClients,
        Operator.guarded(Guard::Caller).audits("client");
    /// Set or remove a service address
    POST "/v1/volumes/{name}/address" set_address(name; SetAddress) -> Done,
        Admin.audits("address interface kind name network user");
    /// Allow or forbid multiple writers
    POST "/v1/volumes/{name}/shared" share_volume(name; ShareVolume) -> Done, Operator.for_tenants();
    /// Set the quota of a volume
    POST "/v1/volumes/{name}/quota" set_quota(name; SetQuota) -> Done, Operator;
    /// Move a volume to another pool
    POST "/v1/volumes/{name}/pool" set_pool(name; SetPool) -> Started, Operator.for_tenants().audits("pool");
    /// Set the ack mode of a volume
    POST "/v1/volumes/{name}/ack" set_ack(name; SetAck) -> Done, Operator.audits("ack");
}
