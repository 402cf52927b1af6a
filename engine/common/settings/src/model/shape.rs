//! Describes allowed values, in words and as JSON Schema (draft 7).

use serde_json::{Value as Json, json};

use crate::{Key, Kind, Written};

/// Matches a string with an environment variable, which can stand for any scalar.
pub(crate) const VARIABLE: &str = r"\$\{[A-Z_][A-Z0-9_]*\}";

/// The allowed values of a key.
#[derive(Default)]
pub struct Shape {
    pub(crate) allowed: String,
    pub(crate) schema: Json,
    /// The keys of the section, or of each item of the list.
    pub(crate) keys: Vec<Described>,
    pub(crate) is_list: bool,
    fallback: Option<Json>,
}

/// A key with its default and its allowed values.
pub struct Described {
    pub(crate) key: &'static Key,
    /// The default, unless the key has no fixed one.
    pub(crate) default: Option<Json>,
    pub(crate) shape: Shape,
}

impl Described {
    #[inline(never)]
    pub fn add<T: Clone, K: Kind<T>>(keys: &mut Vec<Self>, key: &'static Key, kind: &K, default: &T) {
        if K::IS_KEY {
            Self::push(keys, key, kind.write(default), kind.shape(Some(default)));
        }
    }

    fn push(keys: &mut Vec<Self>, key: &'static Key, default: Written, shape: Shape) {
        let is_fixed = default != Written::Absent && key.if_missing.or(key.default_text).is_none();
        let default = shape.fallback.clone().or_else(|| is_fixed.then(|| json!(default)));
        if key.is_flat { keys.extend(shape.keys) } else { keys.push(Self { key, default, shape }) }
    }

    /// Returns the paragraphs of the help text. Each item of a list is a paragraph.
    pub(crate) fn help(&self) -> Vec<String> {
        let mut help = self.key.help.replace("\n - ", "\n\n- ");
        help.extend(self.key.condition.map(|condition| format!("This key {}.", (condition.message)())));
        help.split("\n\n").map(|text| text.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }
}

impl Shape {
    pub(crate) fn new(allowed: impl Into<String>, schema: Json) -> Self {
        Self { allowed: allowed.into(), schema, ..Self::default() }
    }

    pub(crate) fn boolean() -> Self {
        let words = "|^([Tt]rue|TRUE|[Ff]alse|FALSE|[Yy](es|ES)?|[Nn][Oo]?|[Oo]([Nn]|ff|FF))$";
        let pattern = format!("{VARIABLE}{words}");
        Self::new("true | false", json!({"type": ["boolean", "string"], "pattern": pattern}))
    }

    pub(crate) fn decimal(what: &str) -> Self {
        Self::new(what, json!({"type": ["number", "string"]}))
    }

    /// Describes keywords.
    pub fn words(words: &[&str]) -> Self {
        Self::new(words.join(" | "), json!({"anyOf": [{"enum": words}, {"type": "string", "pattern": VARIABLE}]}))
    }

    /// Describes a string.
    pub fn text(what: &str) -> Self {
        Self::new(what, json!({"type": ["string", "number", "boolean"]}))
    }

    /// Describes a value that another program reads.
    pub fn any(what: &str) -> Self {
        Self::new(what, json!({}))
    }

    /// Describes a mapping with these keys.
    pub fn section(keys: Vec<Described>) -> Self {
        let mut schema = json!({"type": ["object", "null"], "additionalProperties": false});
        let mut required = Vec::new();
        for described @ Described { key, default, shape } in &keys {
            let mut property = shape.schema.clone();
            property["description"] = format!("{}\n\nAllowed: {}", described.help().join("\n"), shape.allowed).into();
            if let Some(default) = default.as_ref().filter(|_| shape.keys.is_empty()) {
                property["default"] = default.clone();
            }
            schema["properties"][key.name] = property;
            required.extend(key.if_missing.map(|_| json!({"required": [key.name]})));
        }
        if !required.is_empty() {
            schema["type"] = "object".into();
            schema["allOf"] = required.into();
        }
        Self { keys, ..Self::new("a mapping", schema) }
    }

    /// Restricts a section to exactly one of its keys.
    pub fn single(self) -> Self {
        let schema = json!({"type": "object", "minProperties": 1, "maxProperties": 1, "allOf": [self.schema]});
        Self { allowed: "a mapping with one key".to_owned(), schema, ..self }
    }

    /// Describes a choice between a scalar and `other`.
    pub fn or(self, other: Self) -> Self {
        let allowed = format!("{} | {}", self.allowed, other.allowed);
        Self { allowed, schema: json!({"anyOf": [self.schema, other.schema]}), ..other }
    }

    pub(crate) fn optional(self, is_nullable: bool, fallback: Option<Json>) -> Self {
        let shape = Self { fallback, ..self };
        if is_nullable { Self::new("null", json!({"type": "null"})).or(shape) } else { shape }
    }

    pub(crate) fn list(self, count_max: usize, what: &str) -> Self {
        let types = ["array", "null"];
        let (mut allowed, mut schema) = (format!("a list of {what}"), json!({"type": types, "items": self.schema}));
        if count_max < usize::MAX {
            allowed = format!("a list of up to {count_max} {what}");
            schema["maxItems"] = count_max.into();
        }
        if self.keys.is_empty() {
            allowed += &format!(", each {}", self.allowed);
        }
        Self { allowed, schema, is_list: true, ..self }
    }

    pub(crate) fn map(self) -> Self {
        let schema = json!({"type": ["object", "null"], "additionalProperties": self.schema});
        Self::new(format!("a mapping in which each value is {}", self.allowed), schema)
    }
}
