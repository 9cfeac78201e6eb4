//! Option negotiation as a state machine without I/O: an option goes in, a [`Step`] comes out.
//!
//! What needs the world (names of exports, opening one, TLS) is a step for the connection to do; it brings the answer
//! back to a `*_reply` call. Owner: the connection's task. Limits on time, count and size of options are the
//! connection's, see [`super::connection`].

use super::proto::{
    CONTEXT_ALLOCATION, CONTEXT_ALLOCATION_ID, CONTEXT_CHANGES, CONTEXT_CHANGES_ID, INIT_MAGIC, OPTION_MAGIC,
    OPTION_REPLY_MAGIC, QUERIES_MAX, Reader, STRING_BYTES_MAX, Style, export_flag, handshake_flag, info, option,
    option_reply, string,
};
use super::request::{Maps, Rules};
use crate::export::{ExportInfo, OpenError};

/// What the server sends first: fixed newstyle, and no zeroes if the client likes.
pub fn greeting() -> Vec<u8> {
    let flags = handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES;
    [&INIT_MAGIC.to_be_bytes()[..], &OPTION_MAGIC.to_be_bytes(), &flags.to_be_bytes()].concat()
}

/// When TLS is needed.
#[derive(Clone, Copy, Debug, Default)]
pub enum TlsMode {
    /// STARTTLS is refused.
    #[default]
    Off,
    /// STARTTLS is possible.
    Optional,
    /// Nothing but STARTTLS and ABORT is answered before it.
    Required,
}

/// Wish to see an export: INFO or GO.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InfoQuery {
    /// Name as sent; empty means the default export.
    pub name: String,
    /// GO: start the transmission after the reply.
    pub go: bool,
    /// Items asked for.
    pub items: Vec<u16>,
}

/// Wish to see or choose metadata contexts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaQuery {
    /// Name as sent; empty means the default export.
    pub name: String,
    /// SET, not LIST.
    pub set: bool,
    /// How many contexts it names.
    count: u32,
    /// `base:allocation` is among what matches.
    allocation: bool,
    changes: ChangesQuery,
}

/// Which maps of changes are asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum ChangesQuery {
    #[default]
    None,
    /// The one that compares with this state.
    With(String),
    /// Which are there.
    All,
}

/// What the last successful SET_META_CONTEXT chose.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Chosen {
    export: String,
    allocation: bool,
    /// The state that changes are told against.
    since: Option<String>,
}

/// What to do after an option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this; go on.
    Reply(Vec<u8>),
    /// Send this and close.
    Goodbye(Vec<u8>),
    /// Close: no error can be told.
    Close,
    /// Send this, then do the TLS handshake, then [`Handshake::tls_started`].
    StartTls(Vec<u8>),
    /// Ask for the names, then [`Handshake::list_reply`].
    List,
    /// Look the export up or open it, then [`Handshake::info_reply`].
    Info(InfoQuery),
    /// Open the export, then [`Handshake::export_name_reply`]; close if that fails.
    Export(String),
    /// Look the export up, then [`Handshake::meta_reply`].
    Meta(MetaQuery),
}

/// Longest reason that a client is told: the protocol allows strings of 4096 bytes.
const REASON_CHARS_MAX: usize = 1000;

/// State of one connection's negotiation.
#[derive(Debug)]
pub struct Handshake {
    tls: TlsMode,
    encrypted: bool,
    fixed: bool,
    no_zeroes: bool,
    style: Style,
    chosen: Option<Chosen>,
}

impl Handshake {
    /// A fresh negotiation.
    pub fn new(tls: TlsMode) -> Self {
        Self { tls, encrypted: false, fixed: false, no_zeroes: false, style: Style::Simple, chosen: None }
    }

    /// Takes the client's flags; `false`: unknown ones, the connection must be closed.
    #[must_use]
    pub fn client_flags(&mut self, flags: u32) -> bool {
        let fixed = u32::from(handshake_flag::FIXED_NEWSTYLE);
        let no_zeroes = u32::from(handshake_flag::NO_ZEROES);
        self.fixed = flags & fixed != 0;
        self.no_zeroes = flags & no_zeroes != 0;
        flags & !(fixed | no_zeroes) == 0
    }

    /// Makes STARTTLS possible on a listener without TLS of its own.
    pub(crate) fn offer_tls(&mut self) {
        self.tls = TlsMode::Optional;
    }

    /// TLS is up: everything negotiated before it is forgotten.
    pub fn tls_started(&mut self) {
        self.encrypted = true;
        self.style = Style::Simple;
        self.chosen = None;
    }

    /// Takes a whole option. Untrusted: any bytes are fine here.
    pub fn option(&mut self, code: u32, data: &[u8]) -> Step {
        if !self.fixed && code != option::EXPORT_NAME {
            // Plain newstyle knows no reply to an option.
            return Step::Close;
        }
        match code {
            // With extended headers, only GO may end the negotiation.
            option::EXPORT_NAME if self.must_encrypt() || self.style == Style::Extended => Step::Close,
            option::EXPORT_NAME => string(data).map_or(Step::Close, |name| Step::Export(name.to_owned())),
            option::ABORT => Step::Goodbye(ack(code)),
            option::STARTTLS => self.start_tls(data),
            _ if self.must_encrypt() => refuse(code, option_reply::ERR_TLS_REQD, "TLS is required"),
            option::LIST if data.is_empty() => Step::List,
            option::INFO | option::GO => parse_info(code, data)
                .map_or_else(|| refuse(code, option_reply::ERR_INVALID, "malformed option"), Step::Info),
            option::STRUCTURED_REPLY if data.is_empty() && self.style == Style::Extended => {
                refuse(code, option_reply::ERR_EXT_HEADER_REQD, "extended headers are already in use")
            }
            option::STRUCTURED_REPLY if data.is_empty() => {
                self.style = Style::Structured;
                Step::Reply(ack(code))
            }
            option::EXTENDED_HEADERS if data.is_empty() => {
                self.style = Style::Extended;
                Step::Reply(ack(code))
            }
            option::LIST | option::STRUCTURED_REPLY | option::EXTENDED_HEADERS => {
                refuse(code, option_reply::ERR_INVALID, "this option takes no data")
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.meta(code, data),
            _ => refuse(code, option_reply::ERR_UNSUP, "unknown option"),
        }
    }

    /// The reply to an option whose data is too long to be looked at; the data has been thrown away.
    pub fn too_big(&self, code: u32) -> Step {
        match code {
            _ if !self.fixed => Step::Close,
            option::EXPORT_NAME => Step::Close,
            option::ABORT => Step::Goodbye(ack(code)),
            _ if self.must_encrypt() => refuse(code, option_reply::ERR_TLS_REQD, "TLS is required"),
            option::LIST..=option::EXTENDED_HEADERS => {
                refuse(code, option_reply::ERR_TOO_BIG, "the option is too long")
            }
            _ => refuse(code, option_reply::ERR_UNSUP, "unknown option"),
        }
    }

    fn must_encrypt(&self) -> bool {
        !self.encrypted && matches!(self.tls, TlsMode::Required)
    }

    fn start_tls(&self, data: &[u8]) -> Step {
        let code = option::STARTTLS;
        match self.tls {
            TlsMode::Off => refuse(code, option_reply::ERR_POLICY, "TLS is not enabled on this listener"),
            _ if self.encrypted => refuse(code, option_reply::ERR_INVALID, "TLS is already in use"),
            _ if !data.is_empty() => refuse(code, option_reply::ERR_INVALID, "this option takes no data"),
            _ => Step::StartTls(ack(code)),
        }
    }

    fn meta(&mut self, code: u32, data: &[u8]) -> Step {
        if code == option::SET_META_CONTEXT {
            // The last choice is gone even if this one fails.
            self.chosen = None;
        }
        if !self.style.chunked() {
            return refuse(code, option_reply::ERR_INVALID, "structured replies must be negotiated first");
        }
        match parse_meta(code, data) {
            Some(query) if query.count > QUERIES_MAX => refuse(code, option_reply::ERR_TOO_BIG, "too many queries"),
            Some(query) => Step::Meta(query),
            None => refuse(code, option_reply::ERR_INVALID, "malformed option"),
        }
    }

    /// The answer to LIST: names with descriptions.
    pub fn list_reply(exports: &[(String, String)]) -> Vec<u8> {
        let listed = exports.iter().flat_map(|(name, description)| {
            let length = u32::try_from(name.len()).unwrap_or(0).to_be_bytes();
            reply(
                option::LIST,
                option_reply::SERVER,
                &[&length, name.as_bytes(), clip(description).as_bytes()].concat(),
            )
        });
        listed.chain(ack(option::LIST)).collect()
    }

    /// The answer to INFO and GO.
    pub fn info_reply(&self, query: &InfoQuery, found: Result<&ExportInfo, &OpenError>) -> Vec<u8> {
        let code = if query.go { option::GO } else { option::INFO };
        let export = match found {
            Ok(export) => export,
            Err(OpenError::NotFound) => return unknown(code),
            Err(OpenError::Unavailable(why) | OpenError::NotYet(why)) => {
                let why: String = why.chars().take(REASON_CHARS_MAX).collect();
                let text = format!("the export cannot be served now: {why}");
                // libnbd hides the text, and reports UNKNOWN as an export that does not exist.
                return reply(code, option_reply::ERR_POLICY, text.as_bytes());
            }
        };
        let mut bytes = Vec::new();
        let mut item = |kind: u16, payload: &[&[u8]]| {
            bytes.extend(reply(code, option_reply::INFO, &[&kind.to_be_bytes()[..], &payload.concat()].concat()));
        };
        let flags = self.transmission_flags(&query.name, export);
        item(info::EXPORT, &[&export.size.to_be_bytes(), &flags.to_be_bytes()]);
        // Sent unasked as well: the smallest block may be larger than the default of one byte.
        let sizes = [export.block_min, export.block_preferred, export.payload_max].map(u32::to_be_bytes);
        item(info::BLOCK_SIZE, &[sizes.as_flattened()]);
        if query.items.contains(&info::NAME) {
            item(info::NAME, &[export.name.as_bytes()]);
        }
        if query.items.contains(&info::DESCRIPTION) && !export.description.is_empty() {
            item(info::DESCRIPTION, &[clip(&export.description).as_bytes()]);
        }
        bytes.extend(ack(code));
        bytes
    }

    /// The answer to EXPORT_NAME.
    pub fn export_name_reply(&self, name: &str, export: &ExportInfo) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(134);
        bytes.extend(export.size.to_be_bytes());
        bytes.extend(self.transmission_flags(name, export).to_be_bytes());
        if !self.no_zeroes {
            bytes.extend([0; 124]);
        }
        bytes
    }

    /// The answer to LIST_META_CONTEXT and SET_META_CONTEXT; a successful SET takes effect here. `found`: the export of that
    /// name.
    pub fn meta_reply(&mut self, query: MetaQuery, found: Option<&ExportInfo>) -> Vec<u8> {
        let code = if query.set { option::SET_META_CONTEXT } else { option::LIST_META_CONTEXT };
        let Some(export) = found else { return unknown(code) };
        let mut bytes = Vec::new();
        let mut context = |id: u32, name: &str| {
            // The id is reserved in a list.
            let id = if query.set { id } else { 0 };
            bytes.extend(reply(code, option_reply::META_CONTEXT, &[&id.to_be_bytes()[..], name.as_bytes()].concat()));
        };
        if query.allocation {
            context(CONTEXT_ALLOCATION_ID, CONTEXT_ALLOCATION);
        }
        let mut since = None;
        for other in export.others.iter() {
            if query.changes == ChangesQuery::All || query.changes == ChangesQuery::With(other.clone()) {
                context(CONTEXT_CHANGES_ID, &format!("{CONTEXT_CHANGES}{other}"));
                since = Some(other.clone());
            }
        }
        bytes.extend(ack(code));
        if query.set && (query.allocation || since.is_some()) {
            self.chosen = Some(Chosen { export: query.name, allocation: query.allocation, since });
        }
        bytes
    }

    pub(super) fn maps(&self, name: &str, export: &ExportInfo) -> Maps {
        let Some(chosen) = self.chosen.as_ref().filter(|chosen| chosen.export == name) else { return Maps::default() };
        let number = |since: &String| export.others.iter().position(|other| other == since);
        // One that has gone since it was chosen has no number: the export refuses to compare with it.
        let changes = chosen.since.as_ref().map(|since| number(since).unwrap_or(usize::MAX));
        Maps { allocation: chosen.allocation, changes }
    }

    /// What the transmission goes by. `name`: the export's name as the client sent it.
    pub fn rules(&self, name: &str, export: &ExportInfo) -> Rules {
        Rules {
            style: self.style,
            size: export.size,
            block_min: export.block_min,
            block_preferred: export.block_preferred,
            payload_max: export.payload_max,
            read_only: export.read_only,
            maps: self.maps(name, export),
        }
    }

    fn transmission_flags(&self, name: &str, export: &ExportInfo) -> u16 {
        use export_flag as flag;
        let mut flags = flag::HAS_FLAGS
            | flag::SEND_FLUSH
            | flag::SEND_FUA
            | flag::SEND_TRIM
            | flag::SEND_WRITE_ZEROES
            | flag::SEND_CACHE
            | flag::SEND_FAST_ZERO;
        if export.read_only {
            flags |= flag::READ_ONLY;
            flags &= !(flag::SEND_TRIM | flag::SEND_WRITE_ZEROES | flag::SEND_FAST_ZERO);
        }
        if export.multi_conn {
            flags |= flag::CAN_MULTI_CONN;
        }
        if self.style.chunked() {
            flags |= flag::SEND_DF;
        }
        if self.style == Style::Extended && self.maps(name, export) != Maps::default() {
            flags |= flag::BLOCK_STATUS_PAYLOAD;
        }
        flags
    }
}

/// Cuts a string to the longest that the protocol permits.
fn clip(text: &str) -> &str {
    &text[..text.floor_char_boundary(STRING_BYTES_MAX)]
}

fn parse_info(code: u32, data: &[u8]) -> Option<InfoQuery> {
    let mut reader = Reader(data);
    let name = reader.string()?.to_owned();
    let count = reader.u16()?;
    if reader.0.len() != usize::from(count) * 2 {
        return None;
    }
    Some(InfoQuery { name, go: code == option::GO, items: std::iter::from_fn(|| reader.u16()).collect() })
}

fn parse_meta(code: u32, data: &[u8]) -> Option<MetaQuery> {
    let mut reader = Reader(data);
    let name = reader.string()?.to_owned();
    let count = reader.u32()?;
    let set = code == option::SET_META_CONTEXT;
    // No query: a list shows everything, a choice chooses nothing.
    let mut allocation = count == 0 && !set;
    let mut changes = if allocation { ChangesQuery::All } else { ChangesQuery::None };
    for _ in 0..count {
        let text = reader.string()?;
        let (namespace, leaf) = text.split_once(':')?;
        match (namespace, text.strip_prefix(CONTEXT_CHANGES)) {
            ("base", _) => allocation |= leaf == "allocation" || (leaf.is_empty() && !set),
            (_, Some(other)) if !other.is_empty() => changes = ChangesQuery::With(other.to_owned()),
            ("qemu", _) if !set && CONTEXT_CHANGES.starts_with(text) => changes = ChangesQuery::All,
            _ => {}
        }
    }
    reader.0.is_empty().then_some(MetaQuery { name, set, count, allocation, changes })
}

pub(super) fn reply(code: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    let header = [code, kind, u32::try_from(data.len()).unwrap_or(0)].map(u32::to_be_bytes);
    [&OPTION_REPLY_MAGIC.to_be_bytes(), header.as_flattened(), data].concat()
}

fn ack(code: u32) -> Vec<u8> {
    reply(code, option_reply::ACK, &[])
}

fn unknown(code: u32) -> Vec<u8> {
    reply(code, option_reply::ERR_UNKNOWN, b"no such export")
}

fn refuse(code: u32, kind: u32, reason: &str) -> Step {
    Step::Reply(reply(code, kind, reason.as_bytes()))
}
