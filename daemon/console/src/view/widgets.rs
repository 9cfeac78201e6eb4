//! Badges, cards, tables and bars.

use super::words::sentence;
use crate::fields::address;
use maud::{Markup, Render, html};
use xsan_api::client::ClientError;

/// How good a state is. Each tone has its own symbol, so that colour is never the only cue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Neutral,
    Good,
    Busy,
    Warning,
    Bad,
}

impl Tone {
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }

    pub(crate) fn symbol(self) -> Markup {
        icon(match self {
            Self::Neutral => "M12 3a9 9 0 100 18 9 9 0 000-18M12 11v5M12 8v.01",
            Self::Good => "M12 3a9 9 0 100 18 9 9 0 000-18M8 12.5l3 3 5-6",
            Self::Busy => "M12 3a9 9 0 100 18 9 9 0 000-18M12 7v5l3 2",
            Self::Warning => "M12 3.5L2.5 20h19zM12 10v4M12 17v.01",
            Self::Bad => "M8 3h8l5 5v8l-5 5H8l-5-5V8zM9 9l6 6M15 9l-6 6",
        })
    }
}

/// A decorative outline on a grid of 24 by 24.
pub(crate) fn icon(path: &str) -> Markup {
    html! { svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(path) {} } }
}

pub(crate) fn badge((tone, text): (Tone, impl AsRef<str>)) -> Markup {
    html! { span.badge.(tone.class()) { (tone.symbol()) (text.as_ref()) } }
}

pub(crate) fn callout(tone: Tone, body: Markup) -> Markup {
    html! { div.callout.(tone.class()) { (tone.symbol()) div { (body) } } }
}

/// What went wrong, and what to do about it.
pub(crate) fn failure(error: &ClientError) -> Markup {
    let next_step = if let ClientError::Refused(error) = error { error.next_step.as_deref() } else { None };
    let body = html! {
        p { strong { (sentence(&error.to_string())) } }
        @if let Some(next_step) = next_step { p { (sentence(next_step)) } }
    };
    callout(Tone::Bad, body)
}

/// Renders a part of a page, or the reason why its data is missing.
pub(crate) fn loaded<T>(result: &Result<T, ClientError>, render: impl FnOnce(&T) -> Markup) -> Markup {
    match result {
        Ok(value) => render(value),
        Err(error) => html! { div.pad { (failure(error)) } },
    }
}

/// A section. `id` keeps it in place when the page is refreshed.
pub(crate) fn card(id: &str, title: &str, aside: Markup, body: Markup) -> Markup {
    html! { section.card id=(id) { div.card-head { h2 { (title) } div.tools { (aside) } } (body) } }
}

/// A part of a page that is too costly to load on every refresh. It keeps its content, so `content` is not polled then.
pub(crate) async fn kept(is_refresh: bool, content: impl Future<Output = Markup>) -> Markup {
    let content = if is_refresh {
        html! { p.pad.muted { "Reload the page to see this." } }
    } else {
        content.await
    };
    html! { div data-key="kept" data-keep { (content) } }
}

/// The columns of a table whose last one has buttons.
pub(crate) fn with_actions<'a>(headings: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    headings.iter().map(|heading| (*heading, "")).chain([("Actions", "actions")]).collect()
}

/// What a list shows while it has no entries.
pub(crate) fn empty(title: &str, text: &str) -> Markup {
    prompt(title, text, html! {})
}

/// The same with what the user can do about it.
pub(crate) fn prompt(title: &str, text: &str, action: Markup) -> Markup {
    html! { div.empty { p { strong { (title) } } p.muted { (super::words::prose(text)) } (action) } }
}

/// A table. Each column is its heading and its classes: `number` aligns it right, and `wide` hides it on narrow screens.
pub(crate) fn table(label: &str, columns: &[(&str, &str)], rows: Markup) -> Markup {
    let head = html! {
        @for (heading, class) in columns {
            th scope="col" class=(class) { @if *class == "actions" { span.hidden { (heading) } } @else { (heading) } }
        }
    };
    table_with(label, head, rows)
}

pub(crate) fn table_with(label: &str, head: Markup, rows: Markup) -> Markup {
    html! { div.scroll role="region" aria-label=(label) tabindex="0" { table { thead { tr { (head) } } tbody { (rows) } } } }
}

/// A labelled value in a `dl.facts`.
pub(crate) fn fact(label: &str, value: impl Render) -> Markup {
    html! { div data-key=(label) { dt { (label) } dd { (value) } } }
}

/// A stacked bar of classes and amounts. The figures must also appear as text.
pub(crate) fn bar(parts: &[(&str, u64)], total: u64) -> Markup {
    let mut end = 0.0;
    let rectangles = parts.iter().map(|(class, amount)| {
        let (x, width): (f64, f64) = (end, (*amount as f64 * 100.0 / total.max(1) as f64).min(100.0 - end).max(0.0));
        end += width;
        html! { rect class=(class) x=(format!("{x:.2}%")) width=(format!("{width:.2}%")) height="100%" {} }
    });
    html! { svg.bar aria-hidden="true" { @for rectangle in rectangles { (rectangle) } } }
}

/// A shell command that one click selects.
pub(crate) fn command(text: &str) -> Markup {
    html! { pre.command { code { (text) } } }
}

/// Links between the views of a page: the label, the address, and whether it is the current one.
pub(crate) fn tabs(label: &str, tabs: &[(&str, &str, bool)]) -> Markup {
    html! {
        nav.tabs aria-label=(label) {
            @for (text, href, is_current) in tabs { a href=(href) aria-current=[is_current.then_some("true")] { (text) } }
        }
    }
}

/// Rows on one page of a list.
const PAGE_ROWS: usize = 50;

/// The items on the page with this number, and the links to its neighbours.
pub(crate) fn paged<'a, T>(items: &'a [T], number: &str, path: &str, query: &[(&str, &str)]) -> (&'a [T], Markup) {
    let pages = items.len().div_ceil(PAGE_ROWS).max(1);
    let number = number.parse::<usize>().unwrap_or(1).clamp(1, pages);
    let (start, end) = ((number - 1) * PAGE_ROWS, items.len().min(number * PAGE_ROWS));
    let link = |number: usize| address(path, &[query, &[("page", number.to_string().as_str())]].concat());
    let links = html! {
        @if pages > 1 {
            nav.pager aria-label="Pages of the list" {
                span.muted { (start + 1) "–" (end) " of " (items.len()) }
                @if number > 1 { a.button href=(link(number - 1)) rel="prev" { "Previous" } }
                @if number < pages { a.button href=(link(number + 1)) rel="next" { "Next" } }
            }
        }
    };
    (&items[start..end], links)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_page_number_selects_an_existing_page() {
        let items: Vec<usize> = (0..120).collect();
        let first = |number| paged(&items, number, "/", &[]).0[0];
        assert_eq!(["", "0", "2", "99", "-1", "99999999999999999999"].map(first), [0, 0, 50, 100, 0, 0]);
        assert!(paged(&items[..0], "3", "/", &[]).0.is_empty());
    }
}
