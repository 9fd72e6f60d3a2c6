//! Writes HTML so that no name from the cluster can become markup.
//!
//! Markup must be a `&'static str`, which means that it stands in the source. All other text goes in as a
//! value, and is escaped.

#[derive(Default)]
pub(super) struct Html(String);

impl Html {
    /// Fills each `{}` of `markup` with the next of `values`, escaped. A `{}` in an attribute must stand
    /// between quotes, because spaces are not escaped.
    pub(super) fn add(&mut self, markup: &'static str, values: &[&dyn ToString]) {
        debug_assert_eq!(markup.matches("{}").count(), values.len(), "{markup}");
        let mut values = values.iter();
        for part in markup.split("{}") {
            self.0.push_str(part);
            if let Some(value) = values.next() {
                self.escape(&value.to_string());
            }
        }
    }

    pub(super) fn markup(&mut self, markup: &'static str) {
        self.0.push_str(markup);
    }

    /// Adds text that has commands between backticks.
    pub(super) fn prose(&mut self, text: &str) {
        for (part, markup) in text.split('`').zip(["{}", "<code>{}</code>"].iter().cycle()) {
            self.add(markup, &[&part]);
        }
    }

    pub(super) fn finish(self) -> String {
        self.0
    }

    fn escape(&mut self, text: &str) {
        for character in text.chars() {
            match character {
                '&' => self.markup("&amp;"),
                '<' => self.markup("&lt;"),
                '>' => self.markup("&gt;"),
                '"' => self.markup("&quot;"),
                '\'' => self.markup("&#39;"),
                other => self.0.push(other),
            }
        }
    }
}
