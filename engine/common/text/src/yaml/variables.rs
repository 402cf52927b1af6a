//! Expands `${UPPER_CASE}` in the values of a parsed document. `$${` is a literal `${`.

use std::borrow::Cow;

use super::tree::{Error, Node, Text, Value};

/// Returns the value of a variable.
pub type Lookup<'l> = &'l dyn Fn(&str) -> Option<String>;

/// Looks up a variable in the process environment.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the error message for a [`Value::Unset`].
pub fn unset_message(name: &str) -> String {
    format!("the environment variable {name} is not set, or is not UTF-8; set it, or write `$${{` for a literal `${{`")
}

/// Expands all variables. A value that refers to an unset variable becomes [`Value::Unset`], which is only an error if
/// it is read.
///
/// Returns a warning for each value with a `${` that is not a variable, such as `${name}` or `${NAME:-default}`.
pub fn expand(document: &mut Node<'_>, lookup: Lookup<'_>) -> Vec<Error> {
    let mut warnings = Vec::new();
    document.each_scalar(&mut |node| {
        let Value::Text(text) = &node.value else { return };
        if !text.contains("${") {
            return;
        }
        let mut has_literal = false;
        node.value = match expanded(text, lookup, &mut has_literal) {
            Ok(value) => Value::Text(Text { value: Cow::Owned(value), template: Some(text.as_ref().into()) }),
            Err(name) => Value::Unset(name.into()),
        };
        if has_literal {
            let message = "`${` is taken literally here: only ${UPPER_CASE} names are expanded, and default values \
                are not supported. Write `$${` for a literal `${`";
            warnings.push(Error { at: node.at, key: String::new(), message: message.to_owned() });
        }
    });
    warnings
}

/// Returns the expanded text, or the name of the first unset variable.
fn expanded<'t>(mut rest: &'t str, lookup: Lookup<'_>, has_literal: &mut bool) -> Result<String, &'t str> {
    let mut out = String::new();
    while let Some((before, after)) = rest.split_once("${") {
        let unescaped = before.strip_suffix('$');
        out += unescaped.unwrap_or(before);
        let variable = after.split_once('}').filter(|(name, _)| unescaped.is_none() && is_name(name));
        rest = if let Some((name, following)) = variable {
            out += &lookup(name).ok_or(name)?;
            following
        } else {
            *has_literal |= unescaped.is_none();
            out += "${";
            after
        };
    }
    Ok(out + rest)
}

fn is_name(name: &str) -> bool {
    let is_letter = |c: char| c.is_ascii_uppercase() || c == '_';
    name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upper_case_names_expand_and_only_once() {
        let lookup = |name: &str| match name {
            "A_1" => Some("x".to_owned()),
            "NESTED" => Some("${A_1}$".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        for (text, wanted, warns) in [
            ("/${A_1}/${A_1}${EMPTY}", Ok("/x/x"), false),
            ("${NESTED}${A_1}", Ok("${A_1}$x"), false),
            ("$${A_1} $A_1 $$ {A_1} $${", Ok("${A_1} $A_1 $$ {A_1} ${"), false),
            ("${a} ${1} ${} ${A_1:-y} ${A_1} ${", Ok("${a} ${1} ${} ${A_1:-y} x ${"), true),
            ("${A_1}${MISSING}", Err("MISSING"), false),
        ] {
            let mut has_literal = false;
            assert_eq!(expanded(text, &lookup, &mut has_literal), wanted.map(str::to_owned), "{text}");
            assert_eq!(has_literal, warns, "{text}");
        }
    }
}
