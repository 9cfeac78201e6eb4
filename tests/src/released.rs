//! The public paths of release 8acb475, and what could be restored of 8ec7a24. Programs that use them must keep compiling, so this
//! file only grows. `scripts/check-api` compares all public items with those of the previous release.
#![allow(unused_imports, reason = "that they resolve is the test")]

mod lsm_block {
    use lsm_block::error::VolumeError as _;
    use lsm_block::index::{
        Change as _, ChangedRun as _, Cold as _, Elsewhere as _, Found as _, Held as _, Index as _, IndexError as _,
        LBA_MAX as _, NUMBER_MAX as _, POSITIONS_MAX as _, PageCache as _, PageError as _, PassLimits as _, Place as _,
        Policy as _, SegmentKind as _, SegmentRecord as _, StatusRun as _, Upkeep as _,
    };
    use lsm_block::memory_store::{
        Fault as _, MemoryConfig as _, MemoryRegisters as _, MemoryStore as _, RegisterFault as _,
    };
    use lsm_block::segment::band::{Band as _, UNIT_BLOCKS as _};
    use lsm_block::segment::codec::Reader as _;
    use lsm_block::segment::compressed::{
        CompressedError as _, Saving as _, TABLE_BLOCKS as _, Table as _, compress as _, decompress as _,
        page_crc as _, pages_of as _, shrinks as _,
    };
    use lsm_block::segment::footer::{
        FOOTER_MAGIC as _, FOOTER_VERSION as _, FOOTER_VERSION_UNUSED as _, Footer as _, FooterEntry as _,
        FooterError as _, footer_bytes as _,
    };
    use lsm_block::segment::record::{
        Entry as _, EntryKind as _, FLAG_ROWS as _, HEADER_BYTES_MAX as _, RECORD_BLOCKS_MAX as _, RECORD_MAGIC as _,
        RECORD_VERSION as _, RECORD_VERSION_BANDS as _, RecordBuilder as _, RecordError as _, RecordHeader as _,
        RowsRef as _, header_bytes as _,
    };
    use lsm_block::segment::{
        Band as _, Entry as _, EntryKind as _, Footer as _, FooterEntry as _, FooterError as _, RecordBuilder as _,
        RecordError as _, RecordHeader as _, RowsRef as _, SEGMENT_BYTES as _,
    };
    use lsm_block::store::{
        Check as _, Cooling as _, GroupLoss as _, HeldShard as _, Holes as _, Home as _, Need as _, NewMember as _,
        Registers as _, RowWriter as _, SegmentRead as _, SegmentStore as _, StoreError as _, StoreResult as _,
        Turn as _, WantedBy as _, Work as _,
    };
    use lsm_block::volume::{
        AckPolicy as _, Health as _, Hold as _, Piece as _, SIZE_MAX as _, SegmentMemory as _, Snapshot as _,
        Tuning as _, Volume as _, VolumeConfig as _, VolumeCounters as _, VolumeStatus as _, WaitReason as _,
    };
    use lsm_block::{
        AckPolicy as _, BlockCache as _, Check as _, Cooling as _, Health as _, HeldShard as _, Holes as _,
        NewMember as _, Piece as _, Registers as _, RowWriter as _, SegmentMemory as _, SegmentRead as _,
        SegmentStore as _, Snapshot as _, StoreError as _, StoreResult as _, Tuning as _, Volume as _,
        VolumeConfig as _, VolumeCounters as _, VolumeError as _, VolumeStatus as _, WaitReason as _,
    };
}
mod raft_meta {
    use raft_meta::absence::Job as _;
    use raft_meta::addresses::{
        AddressCommand as _, AddressRecord as _, CLIENTS_MAX as _, INTERFACE_BYTES_MAX as _, NoAddress as _,
        ServiceAddress as _,
    };
    use raft_meta::command::{Command as _, Outcome as _};
    use raft_meta::consensus::{Consensus as _, RegisterClient as _};
    use raft_meta::detector::{
        Beat as _, CLONES_WITHIN as _, Detector as _, Observed as _, Options as _, Reason as _, Verdict as _,
    };
    use raft_meta::error::{FormatError as _, MetaError as _};
    use raft_meta::format::{
        ABSENCE_SINCE as _, BANDS_SINCE as _, COMMAND_BYTES_MAX as _, COMMAND_VERSION as _, COMPRESSION_SINCE as _,
        FRAME_HEADER_BYTES as _, FRAME_PAYLOAD_MAX as _, Frame as _, HOMES_SINCE as _, LIMITS_SINCE as _,
        LOG_HEADER_BYTES as _, LOG_VERSION as _, Log as _, NUMBER_MAX as _, POLICIES_SINCE as _, REDIRECT_SINCE as _,
        RESERVATIONS_SINCE as _, RETURNS_SINCE as _, SHARED_SINCE as _, SNAPSHOT_HEADER_BYTES as _,
        SNAPSHOT_VERSION as _, SNAPSHOT_VERSION_UNTOLD as _, SNAPSHOTS_SINCE as _, TRASH_SINCE as _,
        TURN_BACK_SINCE as _, command_digest as _, decode_command as _, decode_log as _, decode_log_header as _,
        decode_snapshot as _, encode_command as _, encode_frame as _, encode_log_header as _, encode_snapshot as _,
        frame_at as _, next_frame as _,
    };
    use raft_meta::homes::{HomeCommand as _, Leaving as _};
    use raft_meta::hosts::{
        Authority as _, Candidacy as _, HostRecord as _, Hosts as _, Served as _, ShownToken as _, TEXT_BYTES_MAX as _,
        TokenRecord as _,
    };
    use raft_meta::inspect::{
        LogItem as _, LogReport as _, SnapshotReport as _, inspect_log as _, inspect_snapshot as _,
    };
    use raft_meta::limits::OnFull as _;
    use raft_meta::moves::SharedTable as _;
    use raft_meta::name::{NAME_BYTES_MAX as _, Name as _, NameError as _};
    use raft_meta::policies::{Policies as _, PolicyCommand as _, Term as _, Terms as _};
    use raft_meta::raft::core::{
        Answer as _, Core as _, Fault as _, MembershipError as _, Status as _, Stored as _, Ticks as _, Write as _,
    };
    use raft_meta::raft::entry::{
        ENTRY_BYTES_MAX as _, LogEntry as _, Origin as _, Payload as _, ReplicaId as _, Role as _, STEPS_MAX as _,
        Step as _,
    };
    use raft_meta::raft::format::{
        FRAME_ENTRIES_BYTES as _, FRAME_PAYLOAD_MAX as _, HardState as _, LogHeader as _, MEMBERS_MAX as _,
        RAFT_FRAME_HEADER_BYTES as _, RAFT_LOG_FILE as _, RAFT_LOG_HEADER_BYTES as _, RAFT_LOG_VERSION as _,
        RAFT_SNAPSHOT_FILE as _, RaftFrame as _, RaftLog as _, decode_raft_log as _, decode_raft_log_header as _,
        decode_raft_snapshot as _, encode_frames as _, encode_log as _, encode_raft_snapshot as _, next_frame_at as _,
        raft_frame_at as _,
    };
    use raft_meta::raft::group::{GroupOptions as _, RaftGroup as _, RaftTransport as _};
    use raft_meta::raft::inspect::{
        GroupLogItem as _, GroupLogReport as _, GroupSnapshotReport as _, inspect_group_log as _,
        inspect_group_snapshot as _,
    };
    use raft_meta::raft::machine::{Applied as _, Configuration as _, Machine as _, Member as _, Session as _};
    use raft_meta::raft::message::{
        Agreement as _, Body as _, CHUNK_BYTES_MAX as _, ENTRIES_BYTES_MAX as _, Kind as _, MESSAGE_BYTES_MAX as _,
        MESSAGE_VERSION as _, Message as _, MessageError as _, SNAPSHOT_BYTES_MAX as _, decode as _, encode as _,
    };
    use raft_meta::raft::voters::{
        Candidate as _, Input as _, Next as _, Standing as _, VOTERS_MAX as _, next_step as _,
    };
    use raft_meta::raft::{
        Answer as _, Configuration as _, Core as _, Fault as _, GroupOptions as _, LogEntry as _, Machine as _,
        Member as _, MembershipError as _, Message as _, MessageError as _, Origin as _, Payload as _, RaftGroup as _,
        RaftTransport as _, ReplicaId as _, Role as _, Status as _, Step as _, Stored as _, Ticket as _, Ticks as _,
        Write as _,
    };
    use raft_meta::register::{
        PINS_MAX as _, SET_MEMBERS_MAX as _, VolumeRegister as _, Writer as _, size_is_allowed as _,
    };
    use raft_meta::single::{LOG_FILE as _, Options as _, SNAPSHOT_FILE as _, SingleReplica as _};
    use raft_meta::snapshots::{
        ORIGINS_MAX as _, PinId as _, PinRecord as _, Schedule as _, Snapshot as _, SnapshotCommand as _,
    };
    use raft_meta::state::{
        AckPolicy as _, DeviceRecord as _, MetaState as _, Node as _, NodeState as _, Pool as _, VOLUME_BYTES_MAX as _,
        Volume as _,
    };
    use raft_meta::tiers::{PLACE_BYTES_MAX as _, Tier as _};
    use raft_meta::trash::{TrashCommand as _, Trashed as _};
    use raft_meta::{
        AckPolicy as _, AddressCommand as _, AddressRecord as _, Authority as _, Beat as _, Candidacy as _,
        Command as _, Consensus as _, Detector as _, DeviceRecord as _, FormatError as _, GroupOptions as _,
        HomeCommand as _, HostRecord as _, Hosts as _, Job as _, LOG_FILE as _, Leaving as _, MetaError as _,
        MetaState as _, Name as _, NameError as _, Node as _, NodeState as _, Observed as _, OnFull as _, Options as _,
        Outcome as _, PinId as _, PinRecord as _, PolicyCommand as _, Pool as _, RaftGroup as _, RaftTransport as _,
        Reason as _, RegisterClient as _, ReplicaId as _, SNAPSHOT_FILE as _, Schedule as _, Served as _,
        ServiceAddress as _, ShownToken as _, SingleReplica as _, Snapshot as _, SnapshotCommand as _, Term as _,
        Terms as _, Tier as _, TokenRecord as _, TrashCommand as _, Trashed as _, VOLUME_BYTES_MAX as _, Verdict as _,
        Volume as _, VolumeRegister as _,
    };
}
mod backup {
    use xsan_backup::{
        Backup as _, BackupId as _, Change as _, DamagedBackup as _, DamagedObject as _, Depth as _, Error as _,
        Fault as _, GIVEN_UP_AFTER as _, List as _, Listed as _, NewBackup as _, Objects as _, OnProgress as _,
        Place as _, PlaceError as _, Progress as _, Pruned as _, Remote as _, Report as _, Repository as _,
        Restored as _, S3Settings as _, Source as _, StoreError as _, Target as _, UserKey as _,
    };
}
mod cli {
    use xsan_cli::commands::run as _;
    use xsan_cli::run as _;
}
mod env {
    use xsan_env::addresses::{
        Assigned as _, Interface as _, announce as _, assigned as _, disown as _, interfaces as _, put as _,
        remove as _, who_has as _,
    };
    use xsan_env::buf::{ALIGN as _, Buf as _, BufMut as _, BufPool as _, CLASSES as _};
    use xsan_env::disk::{Disk as _, Geometry as _, IoFuture as _};
    use xsan_env::error::{EnvError as _, errno as _, kind as _};
    use xsan_env::faults::Faults as _;
    use xsan_env::file::{
        AppendFile as _, Directory as _, FaultAt as _, MemoryDirectory as _, NAME_BYTES_MAX as _, OsDirectory as _,
        free_bytes as _, read_file as _, write_file as _,
    };
    use xsan_env::memory::{Counters as _, Fault as _, Keep as _, MemoryDisk as _, Operation as _, mix as _};
    use xsan_env::metrics::{
        BUCKETS as _, Counter as _, Distribution as _, Gauge as _, Histogram as _, Registry as _, Sample as _,
        Value as _, labelled as _, render as _,
    };
    use xsan_env::net::{Dialer as _, Listener as _, Pipe as _, Stream as _, UnixOptions as _, Watch as _};
    use xsan_env::os::{OsRuntime as _, build_runtime as _};
    use xsan_env::os_disk::{Backend as _, Call as _, DiskOptions as _, IoDriver as _, Witness as _};
    use xsan_env::runtime::{BoxFuture as _, Env as _, Moment as _, Runtime as _, TaskHandle as _};
    use xsan_env::shared::{Event as _, SharedFile as _, SharedMemory as _, Signal as _};
    use xsan_env::{
        AppendFile as _, Buf as _, BufMut as _, BufPool as _, Counter as _, Directory as _, Disk as _, Env as _,
        Gauge as _, Geometry as _, Histogram as _, IoFuture as _, Listener as _, MemoryDisk as _, Moment as _,
        OsRuntime as _, Registry as _, Runtime as _, Stream as _, TaskHandle as _,
    };
}
mod erasure {
    use xsan_erasure::{
        Codec as _, Error as _, KERNEL_VARIABLE as _, Kernel as _, LENGTH_MAX as _, PLANS_MAX as _, Piece as _,
        Pieces as _, Row as _, SHARD_ALIGN as _, ShardRole as _, Stripe as _, UNIT_BYTES as _,
    };
}
mod gateway {
    use xsan_gateway::admission::{Account as _, Admission as _};
    use xsan_gateway::client::{
        Client as _, ClientError as _, Connect as _, Description as _, Negotiation as _, OptionReply as _, Reply as _,
        Request as _, info_data as _, meta_data as _,
    };
    use xsan_gateway::export::{
        ChangedExtent as _, Export as _, ExportError as _, ExportInfo as _, Exports as _, OpenError as _,
        ReadPiece as _, StatusExtent as _, Transport as _,
    };
    use xsan_gateway::memory_export::{Counters as _, MemoryExport as _, MemoryExports as _};
    use xsan_gateway::nbd::handshake::{
        Absent as _, GREETING_BYTES as _, Handshake as _, InfoQuery as _, MetaQuery as _, Step as _, TlsMode as _,
        greeting as _,
    };
    use xsan_gateway::nbd::inflight::InFlight as _;
    use xsan_gateway::nbd::proto::chunk::{
        BLOCK_STATUS as _, BLOCK_STATUS_EXT as _, ERROR as _, ERROR_OFFSET as _, FLAG_DONE as _, NONE as _,
        OFFSET_DATA as _, OFFSET_HOLE as _,
    };
    use xsan_gateway::nbd::proto::command::{
        BLOCK_STATUS as _, CACHE as _, DISC as _, FLUSH as _, READ as _, TRIM as _, WRITE as _, WRITE_ZEROES as _,
    };
    use xsan_gateway::nbd::proto::command_flag::{
        DF as _, FAST_ZERO as _, FUA as _, NO_HOLE as _, PAYLOAD_LEN as _, REQ_ONE as _,
    };
    use xsan_gateway::nbd::proto::export_flag::{
        BLOCK_STATUS_PAYLOAD as _, CAN_MULTI_CONN as _, HAS_FLAGS as _, READ_ONLY as _, SEND_CACHE as _, SEND_DF as _,
        SEND_FAST_ZERO as _, SEND_FLUSH as _, SEND_FUA as _, SEND_TRIM as _, SEND_WRITE_ZEROES as _,
    };
    use xsan_gateway::nbd::proto::handshake_flag::{FIXED_NEWSTYLE as _, NO_ZEROES as _};
    use xsan_gateway::nbd::proto::info::{BLOCK_SIZE as _, DESCRIPTION as _, EXPORT as _, NAME as _};
    use xsan_gateway::nbd::proto::option::{
        ABORT as _, EXPORT_NAME as _, EXTENDED_HEADERS as _, GO as _, INFO as _, LIST as _, LIST_META_CONTEXT as _,
        SET_META_CONTEXT as _, STARTTLS as _, STRUCTURED_REPLY as _,
    };
    use xsan_gateway::nbd::proto::option_reply::{
        ACK as _, ERR_EXT_HEADER_REQD as _, ERR_INVALID as _, ERR_POLICY as _, ERR_SHUTDOWN as _, ERR_TLS_REQD as _,
        ERR_TOO_BIG as _, ERR_UNKNOWN as _, ERR_UNSUP as _, INFO as _, META_CONTEXT as _, SERVER as _,
    };
    use xsan_gateway::nbd::proto::state::{DIRTY as _, HOLE as _, ZERO as _};
    use xsan_gateway::nbd::proto::{
        CONTEXT_ALLOCATION as _, CONTEXT_ALLOCATION_ID as _, CONTEXT_CHANGES as _, CONTEXT_CHANGES_ID as _,
        EXTENDED_REPLY_MAGIC as _, EXTENDED_REQUEST_MAGIC as _, EXTENTS_MAX as _, Errno as _, INIT_MAGIC as _,
        Malformed as _, OPTION_HEADER_BYTES as _, OPTION_MAGIC as _, OPTION_REPLY_MAGIC as _, OptionHeader as _,
        PAYLOAD_ALWAYS as _, QUERIES_MAX as _, REQUEST_MAGIC as _, Reader as _, SIMPLE_REPLY_MAGIC as _,
        STRING_BYTES_MAX as _, STRUCTURED_REPLY_MAGIC as _, Style as _, UnverifiedRequest as _, string as _,
    };
    use xsan_gateway::nbd::reply::{
        Echo as _, Map as _, Output as _, SLICES_MAX as _, done as _, error as _, pieces_fit as _, read as _,
        status as _,
    };
    use xsan_gateway::nbd::request::{
        Command as _, Input as _, LARGE_PAYLOAD as _, Maps as _, PayloadPlan as _, Refusal as _, Rules as _,
        SWALLOW_MAX as _, payload_plan as _, validate as _, validate_status_payload as _,
    };
    use xsan_gateway::server::{Limits as _, Server as _};
    use xsan_gateway::sessions::{ClientInfo as _, ClientStats as _, Peer as _};
    use xsan_gateway::tls::{Tls as _, TlsError as _, server_config as _};
    use xsan_gateway::vhost::client::{DATA_BYTES_MAX as _, Guest as _, SLOTS as _, VirtioDisk as _};
    use xsan_gateway::{
        ChangedExtent as _, ClientInfo as _, ClientStats as _, Export as _, ExportError as _, ExportInfo as _,
        Exports as _, Limits as _, OpenError as _, Peer as _, ReadPiece as _, Server as _, StatusExtent as _, Tls as _,
        TlsError as _, TlsMode as _, Transport as _, server_config as _,
    };
}
mod host {
    use xsan_host::admin::api::{
        AddDevice as _, AddedDevice as _, AddressInfo as _, ApiError as _, ChangePool as _, ChangeVolume as _,
        ClusterStatus as _, CreatePool as _, CreateToken as _, CreateVolume as _, CreatedPool as _, DeviceInfo as _,
        DeviceIo as _, Done as _, DrainNode as _, EngineStatus as _, GuestLatency as _, JobStatus as _, JoinToken as _,
        LostData as _, LostRange as _, Maintenance as _, MoveStatus as _, NodeStatus as _, Outlook as _, PauseJob as _,
        PoolRoom as _, PoolStatus as _, Problem as _, ProcessCounters as _, Rebuild as _, RemoveDevice as _,
        RemovedDevice as _, RenameNode as _, ScrubStarted as _, SetAddress as _, SetQuota as _, ShareVolume as _,
        StopNode as _, TokenInfo as _, Unreadable as _, VolumeInfo as _, WhatIf as _,
    };
    use xsan_host::admin::client::{Client as _, ClientError as _};
    use xsan_host::admin::homes::{PoolMove as _, SetAck as _, SetPool as _};
    use xsan_host::admin::jobs::all as _;
    use xsan_host::admin::metrics::serve as _;
    use xsan_host::admin::policies::{
        CreatePolicy as _, NO_TERM as _, PolicyInfo as _, PolicyTerms as _, Reservable as _, SetPolicy as _,
        SetReservable as _,
    };
    use xsan_host::admin::problems::{Filling as _, Seen as _, all as _, in_words as _};
    use xsan_host::admin::server::{Admin as _, Connections as _, kind_name as _, serve as _};
    use xsan_host::admin::snapshots::{
        CloneSnapshot as _, CreateSnapshot as _, CreatedSnapshot as _, LockSnapshot as _, RolledBack as _,
        SetSchedule as _, SnapshotInfo as _,
    };
    use xsan_host::admin::status::cluster_status as _;
    use xsan_host::admin::tiers::{SetTier as _, TierInfo as _, TierTrouble as _};
    use xsan_host::admin::trash::{
        DeleteVolume as _, DeletedVolume as _, RestoreVolume as _, RestoredVolume as _, TrashedVolume as _,
    };
    use xsan_host::canary::{keeps_replaced_owners as _, wrap as _};
    use xsan_host::cluster::{Cluster as _, Done as _, create_pool as _, delete_pool as _};
    use xsan_host::dev::{
        DevCluster as _, DevNode as _, DevOptions as _, NODES_DEFAULT as _, NODES_MAX as _, default_scheme as _,
    };
    use xsan_host::error::ClusterError as _;
    use xsan_host::events::{Event as _, Events as _, News as _, Watch as _, follow as _};
    use xsan_host::host::{Host as _, HostOptions as _};
    use xsan_host::join::identity::{FILE as _, Identity as _, write_secret as _};
    use xsan_host::join::{
        JoinDesk as _, Place as _, TOKEN_FOR as _, TOKEN_USES as _, TokenText as _, found as _, join as _,
        new_token as _, read_request as _,
    };
    use xsan_host::keeper::{Keeper as _, Memory as _, Reports as _, start as _};
    use xsan_host::membership::detection::{Beats as _, Heard as _, Heartbeat as _, lead as _};
    use xsan_host::membership::gate::open_early as _;
    use xsan_host::membership::links::{
        Links as _, MetaService as _, MetaTransport as _, Neighbours as _, Network as _, Tcp as _,
    };
    use xsan_host::membership::{
        FindUnreadable as _, HoldVolume as _, Lost as _, MembershipService as _, NewAddress as _, Pin as _,
        Pinned as _, Prepare as _, Reconnect as _, Release as _, Reply as _, Resize as _, Serve as _, beat as _,
        bring_in as _,
    };
    use xsan_host::moves::carry::{
        Carrier as _, CarryReport as _, HostMap as _, place as _, places_before as _, run as _,
    };
    use xsan_host::moves::maps::{Maps as _, answers as _};
    use xsan_host::moves::room::{check_room as _, check_without as _, misfit as _};
    use xsan_host::moves::{plan as _, rebuilt_since as _};
    use xsan_host::parts::Parts as _;
    use xsan_host::peers::Peers as _;
    use xsan_host::repair::absence::{Absences as _, Prospect as _, look as _, prospect as _, rebuild as _};
    use xsan_host::repair::care::{Need as _, Seen as _, Silence as _, Turns as _, run as _};
    use xsan_host::repair::condition::{
        Asked as _, Condition as _, Fault as _, Finding as _, Known as _, Silent as _, layout as _,
    };
    use xsan_host::repair::findings::Findings as _;
    use xsan_host::repair::orders::carry_out as _;
    use xsan_host::repair::scrub::{Damage as _, ScrubReport as _, Scrubber as _, run as _};
    use xsan_host::repair::what_if::{likely_survives as _, most_of_a_group as _, outlook as _, parts_missing as _};
    use xsan_host::report::{
        DeviceReport as _, Facts as _, MetadataRole as _, NodeFacts as _, NodeReport as _, Space as _,
        UnopenedDisk as _, VolumeReport as _, is_full as _, space as _,
    };
    use xsan_host::serving::HostExports as _;
    use xsan_host::serving::addresses::{AddressReport as _, Addresses as _, NBD_PORT as _, assign as _, keep as _};
    use xsan_host::serving::export::{
        KeptOut as _, VolumeExport as _, export_key as _, kept_out as _, reconnect_clients as _, volume_info as _,
    };
    use xsan_host::serving::homes::HomeMove as _;
    use xsan_host::serving::latency::Latency as _;
    use xsan_host::serving::limits::{Limits as _, Waiting as _, write as _};
    use xsan_host::serving::losses::{LostParts as _, LostRange as _, Unreadable as _};
    use xsan_host::serving::pools::{Pools as _, ask_devices as _, follow as _};
    use xsan_host::serving::schedule::{due_in as _, kept as _, late_by as _, outdated as _};
    use xsan_host::serving::shares::{
        MEASURED_DEPTH as _, Pressure as _, Reservation as _, Share as _, Shares as _, UnderWay as _,
    };
    use xsan_host::serving::snapshots::{follow as _, parts_of as _, snapshot_info as _};
    use xsan_host::serving::standby::{Grant as _, OPEN_WITHIN as _, Read as _, StandbyExport as _};
    use xsan_host::serving::throttle::Throttle as _;
    use xsan_host::serving::tiers::{Reach as _, TierReport as _, Tiers as _, Trouble as _, of_machine as _};
    use xsan_host::serving::together::{Here as _, Part as _, pin_together as _};
    use xsan_host::serving::volumes::{Attached as _, CacheSizes as _, VolumeManager as _};
    use xsan_host::settings::{FILE as _, NODE_PORT as _, Settings as _, check_block_cache as _};
    use xsan_host::snapshots::{
        Wanted as _, Which as _, create as _, delete as _, flatten as _, lock as _, make_clone as _, name_of_time as _,
        roll_back as _, set_schedule as _,
    };
    use xsan_host::storage::devices::Disks as _;
    use xsan_host::storage::follow::Follower as _;
    use xsan_host::storage::growth::{Growth as _, Growths as _};
    use xsan_host::storage::handle::NodeHandle as _;
    use xsan_host::storage::probe::{DiskProbe as _, run as _};
    use xsan_host::storage::room::Room as _;
    use xsan_host::storage::{
        DiskDriver as _, Storage as _, lasting_name as _, lock_directory as _, share_of_space as _,
    };
    use xsan_host::tiers::{Held as _, leave as _, set as _};
    use xsan_host::trash::emptying::{PASS_SECONDS as _, SHORT_PERCENT as _, run as _};
    use xsan_host::trash::{Deleted as _, Deletion as _, delete as _, restore as _};
    use xsan_host::{
        Cluster as _, ClusterError as _, DevCluster as _, DevOptions as _, Done as _, Events as _, Facts as _,
        Host as _, HostOptions as _, VolumeManager as _, create_pool as _, delete_pool as _,
    };
}
mod node {
    use xsan_node::allocator::{Allocator as _, EXTENTS_MAX as _, Tenant as _};
    use xsan_node::error::NodeOpenError as _;
    use xsan_node::format::{
        DEVICE_BYTES_MIN as _, Extent as _, FORMAT_VERSION as _, FRAME_HEADER_BYTES as _, Frame as _, LOG_OFFSET as _,
        LogRecord as _, SHARD_EXTENTS_MAX as _, SHARD_HEADER_BYTES as _, SUPERBLOCK_BYTES as _,
        SUPERBLOCK_OFFSETS as _, ShardEntry as _, Superblock as _, UNIT as _, Unreadable as _,
    };
    use xsan_node::node::{DeviceHandle as _, DeviceIdentity as _, Node as _, NodeConfig as _};
    use xsan_node::places::Assignment as _;
    use xsan_node::shard_index::fjall::FjallIndex as _;
    use xsan_node::shard_index::{
        IndexError as _, IndexResult as _, LogPosition as _, MemoryIndex as _, ShardIndex as _, key_of as _,
        shard_of as _,
    };
    use xsan_node::state::{Growing as _, IndexChange as _, Member as _, OpenShard as _, State as _, map_range as _};
    use xsan_node::{
        Assignment as _, DeviceHandle as _, DeviceIdentity as _, FjallIndex as _, LogPosition as _, MemoryIndex as _,
        Node as _, NodeConfig as _, NodeCounters as _, NodeOpenError as _, ShardIndex as _, Symptom as _,
    };
}
mod objects {
    use xsan_objects::{
        Connector as _, Listed as _, Objects as _, Place as _, PlaceError as _, Remote as _, S3Settings as _,
        StoreError as _,
    };
}
mod placement {
    use xsan_placement::assign::{
        assign as _, assign_with_holes as _, assign_with_returns as _, suggested_pg_count as _,
    };
    use xsan_placement::check::{DeviceLoad as _, Report as _, Violation as _, check as _};
    use xsan_placement::diff::{Diff as _, Move as _, diff as _};
    use xsan_placement::error::PlacementError as _;
    use xsan_placement::redirect::{divert as _, redirect as _, turn_back as _};
    use xsan_placement::table::{
        FormerPositions as _, PG_COUNT_MAX as _, PgTable as _, Position as _, Shape as _, WIDTH_MAX as _,
    };
    use xsan_placement::topology::{
        Device as _, DeviceState as _, FailureDomain as _, ParseDomainError as _, Topology as _,
    };
    use xsan_placement::{
        Device as _, DeviceLoad as _, DeviceState as _, Diff as _, FailureDomain as _, FormerPositions as _, Move as _,
        PgTable as _, PlacementError as _, Position as _, Report as _, Shape as _, Topology as _, Violation as _,
        assign_with_holes as _, assign_with_returns as _, divert as _, suggested_pg_count as _, turn_back as _,
    };
}
mod pool {
    use xsan_pool::{
        Answer as _, Bucket as _, DeviceView as _, Filled as _, Helper as _, HomeStore as _, Loads as _, News as _,
        Order as _, Pool as _, PoolConfig as _, PoolError as _, PoolStats as _, PoolView as _, Pools as _,
        Troubles as _,
    };
}
mod tier {
    use xsan_tier::{PIECE_BYTES as _, Requests as _, Tier as _, has_mark as _, mark as _};
}
mod types {
    use xsan_types::checksum::{Crc32c as _, crc32c as _};
    use xsan_types::error::ErrorKind as _;
    use xsan_types::id::{PgId as _, SetId as _, ShardIndex as _, Version as _};
    use xsan_types::member::{
        ClosedMember as _, FlushRequest as _, MemberRef as _, MemberState as _, OpenReplica as _, RegisterView as _,
        SEGMENT_BYTES_MAX as _, SealedSegment as _, ShardId as _, UNIT_BYTES as _,
    };
    use xsan_types::name::{SEGMENT_NAME_BYTES as _, SegmentName as _};
    use xsan_types::register::{
        ChangeToken as _, CheckpointRef as _, JournalSet as _, Register as _, RegisterChange as _, RegisterError as _,
        SetMember as _, VolumeState as _,
    };
    use xsan_types::scheme::{SHARDS_MAX as _, Scheme as _, SchemeError as _};
    use xsan_types::units::{
        BLOCK_BYTES as _, BlockCount as _, BlockRange as _, Lba as _, ParseBytesError as _, format_bytes as _,
        parse_bytes as _,
    };
    use xsan_types::{
        BLOCK_BYTES as _, BlockCount as _, BlockRange as _, ChangeToken as _, CheckpointRef as _, ClosedMember as _,
        ClusterId as _, Crc32c as _, DeviceId as _, Epoch as _, ErrorKind as _, FlushRequest as _, Generation as _,
        Incarnation as _, JournalSet as _, Lba as _, MemberRef as _, MemberState as _, NodeId as _, OpenReplica as _,
        PgId as _, PoolId as _, Register as _, RegisterChange as _, RegisterError as _, RegisterView as _,
        SEGMENT_BYTES_MAX as _, Scheme as _, SchemeError as _, SealedSegment as _, SegmentName as _, Sequence as _,
        SetId as _, SetMember as _, ShardId as _, ShardIndex as _, UNIT_BYTES as _, Version as _, VolumeId as _,
        VolumeState as _, crc32c as _, format_bytes as _, parse_bytes as _,
    };
}
mod wire {
    use xsan_wire::codec::{Field as _, Malformed as _, Reader as _, WireVersion as _, Writer as _};
    use xsan_wire::config::{Endpoint as _, Limits as _};
    use xsan_wire::error::{CallError as _, ConnectError as _};
    use xsan_wire::frame::{
        Bounds as _, FLAG_PIECES as _, Frame as _, FrameError as _, HEADER_BYTES as _, Header as _, Input as _,
        Kind as _, LAYOUT as _, MAGIC as _, META_BYTES_MAX as _, Output as _, PAYLOAD_BYTES_MAX as _,
    };
    use xsan_wire::handshake::{Class as _, Hello as _, Refusal as _, Welcome as _};
    use xsan_wire::identity::{Ca as _, IdentityError as _, NodeKey as _, PUBLIC_KEY_BYTES as _, Tls as _};
    use xsan_wire::join::{
        JOIN_ALPN as _, JOIN_BYTES_MAX as _, JoinError as _, JoinService as _, JoinToken as _, TokenError as _,
        join as _, serve as _,
    };
    use xsan_wire::message::{NodeAnswer as _, NodeRequest as _, get_error as _, operation as _, put_error as _};
    use xsan_wire::node::{
        CreateMember as _, CreatedMember as _, DeviceStatus as _, HoldShard as _, NodeApi as _, NodeError as _,
        NodeResult as _, PutShard as _, Room as _, ShardInfo as _, has_room as _, reserve_bytes as _, room_bytes as _,
    };
    use xsan_wire::payload::{PIECE_BYTES as _, Payload as _};
    use xsan_wire::peer::Peer as _;
    use xsan_wire::remote::RemoteNode as _;
    use xsan_wire::server::Server as _;
    use xsan_wire::service::{
        Admission as _, PeerInfo as _, Service as _, ServiceError as _, ServiceId as _, Services as _,
    };
    use xsan_wire::{
        Ca as _, CallError as _, Class as _, Connect as _, ConnectError as _, CreateMember as _, CreatedMember as _,
        DeviceStatus as _, Endpoint as _, HoldShard as _, IdentityError as _, Limits as _, LinkState as _,
        NodeApi as _, NodeError as _, NodeKey as _, Peer as _, PeerInfo as _, PutShard as _, Refusal as _,
        RemoteNode as _, Server as _, Service as _, ServiceError as _, ServiceId as _, Services as _, ShardInfo as _,
        Tls as _,
    };
}
mod first_release {
    use raft_meta::apply::BrokenRule as _;
    use raft_meta::raft::format::RAFT_SNAPSHOT_VERSION as _;
    use xsan_env::runtime::yield_now as _;

    const _: fn(&lsm_block::index::Index, u64) -> Option<lsm_block::index::SegmentRecord> =
        lsm_block::index::Index::next_segment_with_holes;
}

#[test]
fn addresses_that_belong_to_no_host_are_empty() {
    let addresses = xsan_host::serving::addresses::Addresses::default();
    addresses.look();
    assert!(addresses.reports().is_empty());
}
