//! The controls of forms. Each shows the value that the request sent.

use crate::fields::Fields;
use maud::{Markup, html};

/// A text field.
pub(crate) struct Input<'a> {
    name: &'a str,
    label: &'a str,
    hint: &'a str,
    default: &'a str,
    is_required: bool,
    is_secret: bool,
}

impl<'a> Input<'a> {
    pub(crate) fn optional(name: &'a str, label: &'a str, hint: &'a str) -> Self {
        Self { name, label, hint, default: "", is_required: false, is_secret: false }
    }

    pub(crate) fn required(name: &'a str, label: &'a str, hint: &'a str) -> Self {
        Self { is_required: true, ..Self::optional(name, label, hint) }
    }

    pub(crate) fn or(self, default: &'a str) -> Self {
        Self { default, ..self }
    }

    /// Its value is hidden, and never sent back to the browser.
    pub(crate) fn secret(self) -> Self {
        Self { is_secret: true, ..self }
    }

    pub(crate) fn render(&self, fields: &Fields) -> Markup {
        let Self { name, label, hint, default, is_required, is_secret } = *self;
        let (kind, value) = if is_secret { ("password", "") } else { ("text", fields.or(name, default)) };
        html! {
            div.field data-key=(name) {
                label for=(name) { (label) @if !is_required { " " span.muted { "(optional)" } } }
                input type=(kind) id=(name) name=(name) value=(value) required[is_required]
                    autocomplete=(if is_secret { "new-password" } else { "off" }) autocapitalize="off" spellcheck="false" aria-describedby={ (name) "-hint" };
                p.hint id={ (name) "-hint" } { (hint) }
            }
        }
    }
}

/// An optional text of several lines.
pub(crate) fn text_area(fields: &Fields, name: &str, label: &str, hint: &str) -> Markup {
    html! {
        div.field data-key=(name) {
            label for=(name) { (label) " " span.muted { "(optional)" } }
            textarea id=(name) name=(name) rows="3" spellcheck="false" data-keep aria-describedby={ (name) "-hint" } { (fields.text(name)) }
            p.hint id={ (name) "-hint" } { (hint) }
        }
    }
}

/// A choice between values, each with its text.
pub(crate) fn select(name: &str, label: &str, chosen: &str, options: &[(&str, &str)]) -> Markup {
    html! {
        div.field data-key=(name) {
            label for=(name) { (label) }
            select id=(name) name=(name) {
                @for (value, text) in options { option value=(value) selected[*value == chosen] { (text) } }
            }
        }
    }
}

/// A choice between names, or none of them.
pub(crate) fn select_name(name: &str, label: &str, chosen: &str, none: &str, names: &[String]) -> Markup {
    let options: Vec<_> =
        [("", none)].into_iter().chain(names.iter().map(|name| (name.as_str(), name.as_str()))).collect();
    select(name, label, chosen, &options)
}

pub(crate) fn checkbox(fields: &Fields, name: &str, label: &str) -> Markup {
    html! { label.check data-key=(name) { input type="checkbox" name=(name) checked[fields.is_set(name)]; span { (label) } } }
}

/// A choice of one name, and the one that is chosen; `None` if there are no names.
pub(crate) fn choice(fields: &Fields, name: &str, label: &str, names: &[String]) -> Option<(Markup, String)> {
    let chosen = fields.or(name, names.first()?);
    let options: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
    Some((select(name, label, chosen, &options), chosen.to_owned()))
}

/// A choice of any names, and those that are chosen. Those of `old` keep their order.
pub(crate) fn checkboxes(
    fields: &Fields,
    name: &str,
    label: &str,
    names: &[String],
    old: &[String],
) -> (Markup, Vec<String>) {
    // The hidden field tells an empty choice from a form that was not sent yet.
    let mut chosen = if fields.all(name).next().is_some() { fields.list(name) } else { old.to_vec() };
    chosen.sort_by_key(|one| old.iter().position(|known| known == one).unwrap_or(usize::MAX));
    let controls = html! {
        @if !names.is_empty() { fieldset data-key=(name) {
            legend { (label) }
            input type="hidden" name=(name) value="";
            @for one in names { label.check data-key=(one) { input type="checkbox" name=(name) value=(one) checked[chosen.contains(one)]; span { (one) } } }
        } }
    };
    (controls, chosen)
}
