//! Finds the paths that a Rust file mentions, in `use` declarations and in code. Unit tests are skipped.

use crate::scrub::{code_only, is_word};

/// The keywords that introduce a named item.
const ITEMS: [&str; 7] = ["const", "enum", "fn", "static", "struct", "trait", "type"];

/// A path as it is written, with groups expanded: `use a::{b, c}` has two.
pub struct Mention {
    /// The module that contains it, from the root of the crate.
    pub module: Vec<String>,
    pub segments: Vec<String>,
    /// The name that a `use` declaration gives it; `*` for a glob.
    pub imported_as: Option<String>,
    /// It is in a `pub use` declaration.
    pub is_reexport: bool,
    pub line: usize,
}

/// What a file contains.
#[derive(Default)]
pub struct Scan {
    pub mentions: Vec<Mention>,
    /// The names of its items.
    pub items: Vec<String>,
    /// The paths of its inline modules.
    pub modules: Vec<Vec<String>>,
}

/// Words, `::` and single punctuation marks, each with its line number.
struct Tokens<'a> {
    all: Vec<(&'a str, usize)>,
    at: usize,
}

impl<'a> Tokens<'a> {
    fn new(code: &'a str) -> Self {
        let mut all = Vec::new();
        for (line, mut rest) in (1..).zip(code.lines().map(str::trim)) {
            while let Some(first) = rest.chars().next() {
                let length = match first {
                    _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
                    _ if rest.starts_with("::") => 2,
                    _ => first.len_utf8(),
                };
                all.push((&rest[..length], line));
                rest = rest[length..].trim_start();
            }
        }
        Self { all, at: 0 }
    }

    /// Empty at the end.
    fn peek(&self, ahead: usize) -> &'a str {
        self.all.get(self.at + ahead).map_or("", |(token, _)| token)
    }

    fn next(&mut self) -> &'a str {
        let token = self.peek(0);
        self.at += 1;
        token
    }

    /// Consumes `tokens` if they come next.
    fn eat(&mut self, tokens: &[&str]) -> bool {
        let is_next = tokens.iter().enumerate().all(|(ahead, token)| self.peek(ahead) == *token);
        self.at += if is_next { tokens.len() } else { 0 };
        is_next
    }

    fn skip_item(&mut self) {
        let mut depth = 0;
        while !self.peek(0).is_empty() && (depth > 0 || self.peek(0) != "}") {
            let token = self.next();
            depth += i32::from(matches!(token, "{" | "(" | "[")) - i32::from(matches!(token, "}" | ")" | "]"));
            if depth <= 0 && matches!(token, ";" | "}") {
                return;
            }
        }
    }

    /// Consumes a path or a tree of paths. Returns each with its last name or alias.
    fn paths(&mut self, mut path: Vec<String>) -> Vec<(Vec<String>, String)> {
        loop {
            if self.eat(&["{"]) {
                let mut found = Vec::new();
                while !matches!(self.peek(0), "}" | "") {
                    found.extend(self.paths(path.clone()));
                    self.eat(&[","]);
                }
                self.eat(&["}"]);
                return found;
            }
            let segment = self.next();
            if segment != "self" || path.is_empty() {
                path.push(segment.to_owned());
            }
            if !self.eat(&["::"]) {
                let name = if self.eat(&["as"]) { Some(self.next().to_owned()) } else { path.last().cloned() };
                return vec![(path, name.unwrap_or_default())];
            }
        }
    }
}

/// Scans the file of `module`.
pub fn scan(text: &str, mut module: Vec<String>) -> Scan {
    let code = code_only(text);
    let (mut tokens, mut scan) = (Tokens::new(&code), Scan::default());
    // For each open brace, whether it begins an inline module.
    let mut braces = Vec::new();
    while let Some(&(token, line)) = tokens.all.get(tokens.at) {
        let is_reexport = tokens.eat(&["pub", "use"]);
        let is_import = is_reexport || (tokens.peek(1) != "<" && tokens.eat(&["use"]));
        if is_import || (token.starts_with(is_word) && tokens.peek(1) == "::") {
            for (segments, name) in tokens.paths(Vec::new()) {
                let imported_as = is_import.then_some(name);
                scan.mentions.push(Mention { module: module.clone(), segments, imported_as, is_reexport, line });
            }
        } else if tokens.eat(&["#", "[", "cfg", "(", "test", ")", "]"]) {
            tokens.skip_item();
        } else if tokens.eat(&["pub", "(", "in"]) {
            tokens.paths(Vec::new());
        } else if tokens.peek(2) == "{" && tokens.eat(&["mod"]) {
            module.push(tokens.next().to_owned());
            scan.modules.push(module.clone());
            braces.push(tokens.eat(&["{"]));
        } else {
            match tokens.next() {
                "{" => braces.push(false),
                "}" if braces.pop() == Some(true) => drop(module.pop()),
                item if ITEMS.contains(&item) => scan.items.push(tokens.peek(0).to_owned()),
                _ => {}
            }
        }
    }
    scan
}
