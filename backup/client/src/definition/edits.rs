//! Changes an XML text in place, so that everything else in it stays as it is.

use crate::{Error, error};
use roxmltree::Node;
use std::ops::Range;
use xsan_env::quote;
use xsan_types::ErrorKind::Invalid;

/// Changes of a text. Their nodes are those of its parsed form.
pub(super) struct Edits<'a> {
    xml: &'a str,
    changes: Vec<(Range<usize>, String)>,
}

pub(super) fn escaped(text: &str) -> Result<String, Error> {
    quote::xml(text).ok_or_else(|| error(Invalid, format!("{text:?} cannot be written in XML"), ""))
}

impl<'a> Edits<'a> {
    pub fn of(xml: &'a str) -> Self {
        Self { xml, changes: Vec::new() }
    }

    pub fn replace(&mut self, range: Range<usize>, text: impl Into<String>) {
        self.changes.push((range, text.into()));
    }

    pub fn remove<'b>(&mut self, nodes: impl IntoIterator<Item = Node<'b, 'b>>) {
        nodes.into_iter().for_each(|node| self.replace(node.range(), ""));
    }

    /// Changes or adds an attribute.
    pub fn set(&mut self, node: Node<'_, '_>, name: &str, value: &str) -> Result<(), Error> {
        let text = format!("{name}='{}'", escaped(value)?);
        match node.attribute_node(name) {
            Some(old) if old.value() == value => {}
            Some(old) => self.replace(old.range(), text),
            None => {
                let is_end = |character: char| character.is_ascii_whitespace() || "/>".contains(character);
                let after_name = node.range().start + self.xml[node.range()].find(is_end).unwrap_or(0);
                let end = node.attributes().next_back().map_or(after_name, |last| last.range().end);
                self.replace(end..end, format!(" {text}"));
            }
        }
        Ok(())
    }

    /// Removes attributes.
    pub fn unset(&mut self, node: Node<'_, '_>, names: &[&str]) {
        for Range { start, end } in node.attributes().filter(|it| names.contains(&it.name())).map(|it| it.range()) {
            self.replace(self.xml[..start].trim_end().len()..end, "");
        }
    }

    /// A change within a part that another one replaces has no effect.
    pub fn apply(mut self) -> String {
        self.changes.sort_by_key(|(range, _)| (range.start, !range.is_empty()));
        let (mut text, mut done) = (String::new(), 0);
        for (range, new) in self.changes {
            if let Some(unchanged) = self.xml.get(done..range.start) {
                text.extend([unchanged, &new]);
                done = range.end;
            }
        }
        text + &self.xml[done..]
    }
}
