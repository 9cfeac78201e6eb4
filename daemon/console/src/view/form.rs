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
}

impl<'a> Input<'a> {
    pub(crate) fn optional(name: &'a str, label: &'a str, hint: &'a str) -> Self {
        Self { name, label, hint, default: "", is_required: false }
    }

    pub(crate) fn required(name: &'a str, label: &'a str, hint: &'a str) -> Self {
        Self { is_required: true, ..Self::optional(name, label, hint) }
    }

    pub(crate) fn or(self, default: &'a str) -> Self {
        Self { default, ..self }
    }

    pub(crate) fn render(&self, fields: &Fields) -> Markup {
        let Self { name, label, hint, default, is_required } = *self;
        html! {
            div.field data-key=(name) {
                label for=(name) { (label) @if !is_required { " " span.muted { "(optional)" } } }
                input type="text" id=(name) name=(name) value=(fields.or(name, default)) required[is_required]
                    autocomplete="off" autocapitalize="off" spellcheck="false" aria-describedby={ (name) "-hint" };
                p.hint id={ (name) "-hint" } { (hint) }
            }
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
