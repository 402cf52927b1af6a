//! Checks and compiles the lookups of an input, off the data path.

use eventstream_record::columns::intern;
use eventstream_record::error::{SpecError, check_range};
use eventstream_record::interned::Interned;
use eventstream_record::schema::{Extractable, Kind, Phase, Schema, shown};
use eventstream_record::summary::Reversal;
use eventstream_record::value::{FieldId, Value};

use crate::counts::LOOKUPS_MAX;
use crate::spec::{ColumnType, Decoder, LOOKUP_FIELDS_MAX, LookupField, LookupSource, LookupSpec, Spec};
use crate::table::KEY_PARTS_MAX;
use crate::{flow, syslog};

#[derive(Debug, Default)]
pub(crate) struct Lookups {
    pub(super) all: Vec<Lookup>,
    /// The indices of the lookups that run before each phase.
    by_phase: [Vec<usize>; 3],
    /// One bit for each built-in field that a lookup writes in place of the decoder.
    pub(crate) replaced: u64,
}

#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) key: Vec<FieldId>,
    pub(super) outputs: Vec<Output>,
    /// Whether a miss sets any field, to a default or with `fill`.
    pub(super) has_fallbacks: bool,
}

#[derive(Debug)]
pub(super) struct Output {
    pub(super) field: FieldId,
    pub(super) kind: Kind,
    /// With `fill`, the field whose value takes precedence: the decoder's, or `field` itself after an earlier lookup.
    pub(super) original: Option<FieldId>,
    pub(super) default_text: Option<Box<[u8]>>,
    pub(super) default_interned: Option<Interned>,
    pub(super) default_number: Value<'static>,
    /// Whether the field's text can be interned. A summary would otherwise get two keys for it, if another source of
    /// the field supplies the same text as it is.
    pub(super) is_only_table: bool,
    pub(super) is_description: bool,
}

/// The key within a lookup that has an error, and the message.
type Error = (&'static str, String);

impl Lookups {
    /// Resolves the keys, and declares the added fields.
    pub(crate) fn compile(input: &Spec, schema: &mut Schema) -> Result<Self, SpecError> {
        check_range("lookup", input.lookups.len(), 0..=LOOKUPS_MAX)?;
        let mut lookups = Self::default();
        for (index, spec) in input.lookups.iter().enumerate() {
            let added = lookups.add(spec, input.decoder, schema);
            added.map_err(|(key, message)| SpecError::new("lookup", format!("[{index}].{key}: {message}")))?;
        }
        Ok(lookups)
    }

    fn add(&mut self, spec: &LookupSpec, decoder: Decoder, schema: &mut Schema) -> Result<(), Error> {
        let key = spec.key.iter().map(|name| schema.resolve(name)).collect::<Result<Vec<_>, _>>();
        let (key, kinds): (Vec<_>, Vec<_>) = key.map_err(|message| ("key", message))?.into_iter().unzip();
        let columns: &[&str] = match (&spec.source, &kinds[..]) {
            _ if kinds.contains(&Kind::Time) => return Err(("key", "a time cannot be a key".to_owned())),
            (LookupSource::Table(_), _) if (1..=KEY_PARTS_MAX).contains(&key.len()) => &[],
            (LookupSource::Table(_), _) => return Err(("key", format!("must be 1 to {KEY_PARTS_MAX} fields"))),
            (LookupSource::Resolver(_), [Kind::Address | Kind::Text | Kind::Any]) => &["name"],
            (LookupSource::Resolver(_), _) => return Err(("key", "must be one field with an address".to_owned())),
            _ if decoder != Decoder::Flow => return Err(("from", "`exporter` needs `decode: flow`".to_owned())),
            (LookupSource::Exporter, [Kind::Number]) => &["name", "description"],
            (LookupSource::Exporter, _) => return Err(("key", "must be an interface index, such as in_if".to_owned())),
        };
        let mut outputs = Vec::new();
        if spec.fields.is_none() {
            schema.extractable.push(Extractable::Prefix(spec.prefix.clone()));
        }
        for field in spec.fields.iter().flatten() {
            if !columns.is_empty() && !columns.contains(&field.column.as_str()) {
                return Err(("fields", format!("`{}` is not one of: {}", shown(&field.column), columns.join(", "))));
            } else if outputs.len() == LOOKUP_FIELDS_MAX {
                return Err(("fields", format!("a lookup adds at most {LOOKUP_FIELDS_MAX} fields; choose some")));
            }
            outputs.push(self.output(spec, field, decoder, schema)?);
        }
        schema.lookup_keys.extend(outputs.iter().flat_map(|output| key.iter().map(|&part| (output.field, part))));
        let has_fallbacks = spec.fills || spec.fields.iter().flatten().any(|field| field.default.is_some());
        self.all.push(Lookup { key, outputs, has_fallbacks });
        Ok(())
    }

    fn output(
        &mut self,
        spec: &LookupSpec,
        LookupField { name: short_name, column, column_type, default }: &LookupField,
        decoder: Decoder,
        schema: &mut Schema,
    ) -> Result<Output, Error> {
        let name = format!("{}{short_name}", spec.prefix);
        let own_kind = match column_type {
            ColumnType::Number => Kind::Number,
            ColumnType::Text => Kind::Text,
            ColumnType::Any | ColumnType::Address => Kind::Any,
        };
        let fillable = decoder.properties().fillable;
        let is_fillable = |field: &FieldId| {
            schema.declared.contains(field) || fillable.contains(&name.as_str()) && *field < flow::FIELDS.len()
        };
        let original = schema.names().position(|known| known == name).filter(is_fillable);
        let kind = original.map_or(own_kind, |field| schema.fields[field].1);
        let field = match original {
            Some(_) if !spec.fills => {
                let fix = "choose another name, or set `fill: true` to use the lookup where it is absent or 0";
                return Err(("fields", format!("`{name}` is already a field; {fix}")));
            }
            Some(_) if kind != own_kind && kind != Kind::Any && own_kind != Kind::Any => {
                let wanted = if kind == Kind::Number { "number" } else { "text" };
                let fix = format!("correct the column, or set `types: {{{short_name}: {wanted}}}`");
                return Err(("fill", format!("`{name}` has the type {wanted}, but its column does not; {fix}")));
            }
            Some(field) if schema.declared.contains(&field) => Ok(field),
            Some(built_in) => {
                schema.fields[built_in].0.clear();
                self.replaced |= 1 << built_in;
                schema.declare(&name, kind)
            }
            None => schema.declare(&name, kind),
        };
        let field = field.map_err(|message| ("fields", message))?;
        let number = default.as_deref().filter(|_| kind != Kind::Text).map(|text| Value::parse_number(text.as_bytes()));
        let default_number = number.unwrap_or(Value::Absent);
        let default_text = default.as_deref().filter(|_| default_number.is_absent());
        if let Some(text) = default_text.filter(|_| kind == Kind::Number) {
            let fix = format!("use a number, or set `types: {{{short_name}: text}}`");
            return Err(("defaults", format!("`{name}` is a number, but `{}` is not; {fix}", shown(text))));
        }
        let earlier = self.all.iter_mut().flat_map(|lookup| &mut lookup.outputs);
        earlier.filter(|output| output.field == field).for_each(|output| output.is_only_table = false);
        Ok(Output {
            field,
            kind,
            original,
            default_text: default_text.map(|text| text.as_bytes().into()),
            default_interned: default_text.and_then(intern),
            default_number,
            is_only_table: original.is_none() && matches!(spec.source, LookupSource::Table(_)),
            is_description: column == "description",
        })
    }

    /// Runs each lookup just before the first phase that needs it. Call this when all fields have been resolved.
    pub(crate) fn schedule(&mut self, schema: &mut Schema) {
        self.intern_both_ends_or_none(schema);
        // The fields that later lookups write. A lookup must read its key before one of them fills it.
        let mut written = Vec::new();
        for (index, Lookup { key, outputs, .. }) in self.all.iter().enumerate().rev() {
            let fills = written.iter().filter(|(field, _)| key.contains(field)).map(|&(_, phase)| phase);
            let uses = outputs.iter().map(|output| schema.first_use(output.field));
            let phase = uses.chain(fills).min().unwrap_or(Phase::Render);
            written.extend(outputs.iter().map(|output| (output.field, phase)));
            let inputs = key.iter().copied().chain(outputs.iter().filter_map(|output| output.original));
            inputs.for_each(|field| schema.use_in(field, phase));
            self.by_phase[phase as usize].insert(0, index);
        }
    }

    /// The reverse direction of a flow puts the text of a field's opposite into the same key of a summary.
    fn intern_both_ends_or_none(&mut self, schema: &Schema) {
        let Ok(reversal) = Reversal::new(schema, &[]) else { return };
        let outputs = self.all.iter().flat_map(|lookup| &lookup.outputs);
        let interned = Vec::from_iter(outputs.filter(|output| output.is_only_table).map(|output| output.field));
        for output in self.all.iter_mut().flat_map(|lookup| &mut lookup.outputs) {
            output.is_only_table &= reversal.source_of(output.field).is_none_or(|other| interned.contains(&other));
        }
    }

    #[inline(always)]
    pub(super) fn due(&self, phase: Phase) -> &[usize] {
        &self.by_phase[phase as usize]
    }
}

impl Spec {
    /// Returns the type that a table's column must have to match the field `name`.
    pub fn key_type(&self, name: &str) -> ColumnType {
        let built_in = match self.decoder {
            Decoder::Flow => &flow::FIELDS[..],
            Decoder::Syslog => &syslog::FIELDS,
            _ => &[("source", Kind::Address)],
        };
        let element = self.elements.iter().find(|element| element.name == name).map(|it| it.element_type.kind());
        match element.or(built_in.iter().find(|field| field.0 == name).map(|field| field.1)) {
            Some(Kind::Address) => ColumnType::Address,
            Some(Kind::Number) => ColumnType::Number,
            None if self.extract.iter().any(|rule| rule.has_address(name)) => ColumnType::Address,
            _ => ColumnType::Any,
        }
    }
}
