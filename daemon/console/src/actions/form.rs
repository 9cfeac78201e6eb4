//! Builds the form of an action together with its equivalent command.
//!
//! A control is declared once. That shows it with the value that the request sent, adds the value to the command, and returns it.

use super::plan::{Outcome, Plan, Planned};
use crate::context::Context;
use crate::fields::{Fields, items, labelled};
use crate::view::widgets::{Tone, callout};
use crate::view::words::{capitalized, prose};
use maud::{Markup, html};
use std::fmt::Display;
use xsan_api::CommandLine;
use xsan_api::client::ClientError;

/// The name of a new object.
pub(super) const NAME: Input<'_> =
    input("name", "Name", "Up to 63 letters, digits, dots, underscores and hyphens.").argument();

/// A text field.
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    name: &'a str,
    label: &'a str,
    hint: &'a str,
    default: &'a str,
    word: Word<'a>,
    is_secret: bool,
}

/// What the value of a field is in the command.
#[derive(Clone, Copy)]
enum Word<'a> {
    Option(&'a str),
    Argument,
    Omitted,
}

/// A field for the option of the same name.
pub(super) const fn input<'a>(name: &'a str, label: &'a str, hint: &'a str) -> Input<'a> {
    Input { name, label, hint, default: "", word: Word::Option(name), is_secret: false }
}

impl<'a> Input<'a> {
    pub fn labelled(self, label: &'a str) -> Self {
        Self { label, ..self }
    }

    pub fn or(self, default: &'a str) -> Self {
        Self { default, ..self }
    }

    pub fn option(self, name: &'a str) -> Self {
        Self { word: Word::Option(name), ..self }
    }

    pub const fn argument(self) -> Self {
        Self { word: Word::Argument, ..self }
    }

    /// The command does not have its value as it is.
    pub fn omitted(self) -> Self {
        Self { word: Word::Omitted, ..self }
    }

    /// Its value is hidden. Only the response to a refused submission has it, so that the next one does not lack it.
    pub fn secret(self) -> Self {
        Self { is_secret: true, ..self.omitted() }
    }
}

/// The label and the hint of the field for a row of the option table.
pub(super) fn option_texts(name: &str, description: &str, values: &str) -> (String, String) {
    let label = capitalized(&name.replace('-', " ").replace("iops", "IOPS"));
    (label, format!("{description} Values: {values}.").replace('`', ""))
}

/// What a destructive action destroys, and the name that confirms it.
pub(super) struct Loss {
    pub text: String,
    pub name: String,
}

/// What an action shows for the current input.
pub(super) struct Form<'a> {
    fields: &'a Fields,
    is_submitted: bool,
    commands: Vec<CommandLine>,
    pub title: String,
    /// Its explanation and its controls.
    pub body: Markup,
    pub loss: Option<Loss>,
    /// Where it came from, if that is not the page of its volume, its node or its section.
    pub back: Option<String>,
}

impl<'a> Form<'a> {
    pub fn new(cx: &'a Context, title: impl Into<String>, subcommand: &str) -> Self {
        let commands = vec![CommandLine::new(subcommand)];
        Self {
            fields: &cx.fields,
            is_submitted: cx.is_submitted,
            commands,
            title: title.into(),
            body: html! {},
            loss: None,
            back: None,
        }
    }

    /// Names the object of the command.
    pub fn of(self, name: &str) -> Self {
        self.of_each(&[name])
    }

    /// Repeats the command for each of several objects.
    pub fn of_each(self, names: &[&str]) -> Self {
        let commands = self.commands.iter().flat_map(|line| names.iter().map(|name| line.clone().argument(name)));
        Self { commands: commands.collect(), ..self }
    }

    /// The commands, each on its own line.
    pub fn command(&self) -> String {
        Vec::from_iter(self.commands.iter().map(ToString::to_string)).join("\n")
    }

    fn extend(&mut self, add: impl Fn(CommandLine) -> CommandLine) {
        self.commands = self.commands.drain(..).map(add).collect();
    }

    pub fn argument(&mut self, value: &str) {
        self.extend(|line| line.argument(value));
    }

    /// Adds an option to the command, once for each value.
    pub fn option(&mut self, name: &str, values: impl IntoIterator<Item: AsRef<str>>) {
        values.into_iter().for_each(|value| self.extend(|line| line.option(name, value.as_ref())));
    }

    pub fn flag(&mut self, name: &str, is_set: bool) {
        self.extend(|line| line.flag(name, is_set));
    }

    pub fn show(&mut self, markup: Markup) {
        self.body.0 += &markup.0;
    }

    pub fn text(&mut self, text: &str) {
        self.show(html! { p { (prose(text)) } });
    }

    pub fn note(&mut self, text: &str) {
        self.show(html! { p.muted { (prose(text)) } });
    }

    pub fn callout(&mut self, tone: Tone, text: &str) {
        self.show(callout(tone, html! { p { (prose(text)) } }));
    }

    /// Puts the controls that `add` declares side by side.
    pub fn columns<T>(&mut self, add: impl FnOnce(&mut Self) -> T) -> T {
        let (before, values) = (std::mem::take(&mut self.body), add(self));
        self.body = html! { (before) div.columns { (self.body) } };
        values
    }

    /// The command has a placeholder until the user has typed a value.
    pub fn required(&mut self, input: Input<'_>) -> String {
        self.input(input, true).unwrap_or_default()
    }

    pub fn optional(&mut self, input: Input<'_>) -> Option<String> {
        self.input(input, false)
    }

    fn input(&mut self, input: Input<'_>, is_required: bool) -> Option<String> {
        let Input { name, label, hint, default, word, is_secret } = input;
        let text = self.fields.or(name, default);
        let (kind, shown) =
            (if is_secret { "password" } else { "text" }, if is_secret && !self.is_submitted { "" } else { text });
        self.show(html! {
            div.field data-key=(name) {
                label for=(name) { (label) @if !is_required { " " span.muted { "(optional)" } } }
                input type=(kind) id=(name) name=(name) value=(shown) required[is_required]
                    autocomplete=(if is_secret { "new-password" } else { "off" }) autocapitalize="off" spellcheck="false" aria-describedby={ (name) "-hint" };
                p.hint id={ (name) "-hint" } { (hint) }
            }
        });
        let value = (!text.is_empty()).then(|| text.to_owned());
        match (word, value.clone().or_else(|| is_required.then(|| name.to_uppercase()))) {
            (Word::Option(option), text) => self.option(option, text),
            (Word::Argument, Some(text)) => self.argument(&text),
            _ => {}
        }
        value
    }

    /// A required field, and its value or an error that names the field.
    pub fn parsed<T, E: Display>(
        &mut self,
        input: Input<'_>,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<T, ClientError> {
        labelled(input.label, parse(&self.required(input)))
    }

    /// The same for a field that may be empty.
    pub fn parsed_if_set<T, E: Display>(
        &mut self,
        input: Input<'_>,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, ClientError> {
        labelled(input.label, self.optional(input).as_deref().map(parse).transpose())
    }

    /// A required list with commas, for an option that is repeated for each item.
    pub fn list(&mut self, input: Input<'_>, option: &str) -> Vec<String> {
        let items = items(&self.required(input.omitted()));
        self.option(option, items.iter().cloned().chain(items.is_empty().then(|| option.to_uppercase())));
        items
    }

    /// A box for the flag of the same name.
    pub fn checkbox(&mut self, name: &str, label: &str) -> bool {
        let is_set = self.fields.is_set(name);
        self.show(html! { label.check data-key=(name) { input type="checkbox" name=(name) checked[is_set]; span { (label) } } });
        self.flag(name, is_set);
        is_set
    }

    /// The consent to a move to a weaker pool.
    pub fn less_redundancy(&mut self) -> bool {
        self.checkbox("allow-less-redundancy", "Move data even to a pool that tolerates fewer failures")
    }

    /// A choice between values, each with its text. It adds nothing to the command.
    pub fn select(&mut self, name: &str, label: &str, default: &str, options: &[(&str, &str)]) -> String {
        let chosen = self.fields.or(name, default);
        self.show(html! {
            div.field data-key=(name) {
                label for=(name) { (label) }
                select id=(name) name=(name) {
                    @for (value, text) in options { option value=(value) selected[*value == chosen] { (text) } }
                }
            }
        });
        chosen.to_owned()
    }

    /// The same between names, of which the first is the default; `None` if there are no names.
    pub fn one_name(&mut self, name: &str, label: &str, names: &[String]) -> Option<String> {
        Some(self.select(name, label, names.first()?, &Vec::from_iter(names.iter().map(|it| (&**it, &**it)))))
    }

    /// A choice of one name for the option of the same name, or of none, which has the text `none`.
    pub fn any_name(
        &mut self,
        name: &str,
        label: &str,
        old: Option<&str>,
        none: &str,
        names: &[String],
    ) -> Option<String> {
        let options = Vec::from_iter([("", none)].into_iter().chain(names.iter().map(|it| (&**it, &**it))));
        let chosen = Some(self.select(name, label, old.unwrap_or_default(), &options)).filter(|it| !it.is_empty());
        self.option(name, &chosen);
        chosen
    }

    /// A choice of several names for the option of the same name. Those of `old` keep their order.
    pub fn checkboxes(&mut self, name: &str, label: &str, names: &[String], old: &[String]) -> Vec<String> {
        // The hidden field tells an empty choice from a form that was not sent yet.
        let sent = Vec::from_iter(self.fields.all(name).map(str::to_owned));
        let mut chosen = if sent.is_empty() { old.to_vec() } else { sent };
        chosen.retain(|one| !one.is_empty());
        chosen.sort_by_key(|one| old.iter().position(|known| known == one).unwrap_or(usize::MAX));
        self.show(html! {
            @if !names.is_empty() { fieldset data-key=(name) {
                legend { (label) }
                input type="hidden" name=(name) value="";
                @for one in names { label.check data-key=(one) { input type="checkbox" name=(name) value=(one) checked[chosen.contains(one)]; span { (one) } } }
            } }
        });
        self.option(name, &chosen);
        chosen
    }

    /// Makes the action destructive. The user must type `name` to confirm it.
    pub fn loses(&mut self, name: &str, text: impl Into<String>) {
        self.loss = Some(Loss { text: text.into(), name: name.to_owned() });
    }

    /// Completes the form with what its submission does.
    pub fn runs(self, run: impl Future<Output = Result<impl Into<Outcome>, ClientError>> + Send + 'a) -> Planned<'a> {
        Ok(Plan { form: self, run: Box::pin(async { run.await.map(Into::into) }) })
    }

    /// The same for one request, whose response does not matter.
    pub fn sends<T>(
        self,
        call: impl IntoFuture<Output = Result<T, ClientError>, IntoFuture: Send> + Send + 'a,
        done: impl Into<Outcome> + Send + 'a,
    ) -> Planned<'a> {
        self.runs(async { call.await.map(|_| done) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_stays_one_argument_of_the_command_and_a_secret_is_nowhere() {
        let fields = &Fields([("size", "1 GiB; id"), ("url", "s3cr3t")].map(|(a, b)| (a.into(), b.into())).into());
        let commands = vec![CommandLine::new("volume create")];
        let mut form = Form {
            fields,
            is_submitted: false,
            commands,
            title: String::new(),
            body: html! {},
            loss: None,
            back: None,
        };
        let values = [NAME, input("size", "", ""), input("url", "", "").secret()].map(|input| form.required(input));
        assert_eq!((form.optional(input("pool", "", "")), form.checkbox("shared", "")), (None, false));
        assert_eq!(form.command(), "xsan volume create NAME --size '1 GiB; id'");
        assert!(values == ["", "1 GiB; id", "s3cr3t"] && !form.body.0.contains("s3cr3t"));
    }
}
