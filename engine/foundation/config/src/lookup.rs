//! The `lookup` list of an input, and the loading of its files.
//!
//! Parsing reads no file. [`Config::load_tables`] then attaches the tables, and checks the settings that depend on
//! their columns.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_decode::{
    ColumnType, KEY_PARTS_MAX, LOOKUP_FIELDS_MAX, LookupField, LookupSource, LookupSpec, Plan, Spec,
};
use eventstream_lookup::{Column, FileSpec, Format, KeyColumn, Loader, Networks, Resolver, TableFile, check_encoding};
use eventstream_settings::{
    Boolean, Computed, Item, Kind, Shape, Words, Written, decimal, list, map, optional, settings, string, text,
    text_with, words,
};

use super::document::{Value, shown};
use super::{Config, Input};

const INCOMPLETE: &str = "is missing; write an entry such as {key: source, table: devices.csv}";
const TYPE: Words<ColumnType> = Words::new(&["text", "number"], &[ColumnType::Text, ColumnType::Number]);
const SNMP_KEY_COLUMNS: [&str; 2] = ["exporter", "index"];
const SNMP_COLUMNS: [&str; 3] = ["name", "description", "speed"];

words! {
    /// A supplier of names that is not a file.
    #[non_exhaustive]
    LookupFrom {
        /// The reverse DNS name of an address.
        Dns = "dns",
        /// The name and description of an interface, from the options records of a flow's exporter.
        Exporter = "exporter",
        /// The name, description and speed of an interface, from the routers under `gateway.snmp`.
        Snmp = "snmp",
    }
}

settings! {
    /// A lookup, which adds fields to each record. Exactly one of `table`, `mmdb` and `from` is set.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Lookup: Serialize {
        /// Field whose value is looked up. The key of a `table` can consist of several fields.
        pub key: Vec<String> => Names, if_missing(INCOMPLETE);
        /// CSV file with a header. A relative path starts in the directory of the configuration file. It can have 256
        /// MiB, 4,000,000 rows, and ranges that consist of 16,000,000 networks. Keys have at most 255 bytes, and values
        /// 1,024.
        pub table: Option<PathBuf> => optional(file());
        /// File in the MaxMind DB format. A relative path starts in the directory of the configuration file. It can
        /// have 1 GiB.
        pub mmdb: Option<PathBuf> => optional(file());
        /// Supplier other than a file: `dns` has the reverse DNS `name` of an address, and `exporter` has the `name`
        /// and `description` of an interface in a flow. `snmp` also has its `speed`, for the routers in `gateway.snmp`.
        /// The engine remembers 65,536 DNS names, and runs up to 192 queries at once, at most 48 of them for one /24.
        /// Once 96 are running, another starts only if its /16 has fewer than eight, so that a few unresponsive zones
        /// cannot delay all other networks. An exporter can name 16,384 interfaces. An input stores four times
        /// `max_templates` interface entries, but at least 16,384 and at most 262,144, with 128 bytes of text on
        /// average.
        pub from: Option<LookupFrom> => optional(LookupFrom::WORDS);
        /// Fields to add, each with its column, or with a path such as `country.iso_code` for `mmdb`. In a list, the
        /// fields have the names of their columns.
        pub fields: BTreeMap<String, String> => Fields, sparse, defaults_to("all columns except the key");
        /// Text before the name of each added field. The keys of `fields`, `types` and `defaults` do not include it.
        pub prefix: Option<String>
            => optional(string("a string")), defaults_to("none, or the key and `_` with `from` and no `fields`");
        /// Columns of the `table` that hold the key.
        pub key_columns: Vec<String>
            => Names, sparse, defaults_to("the column with the field's name, or for an address, the only one with addresses");
        /// Column with the masks or prefix lengths of the key's addresses, or `none` if the key needs no other column.
        pub mask_column: Option<String>
            => optional(string("a column")), defaults_to("no column, but it is an error if one could be a mask or a range's end");
        /// Column with the last addresses of ranges, which start at the key's addresses.
        pub range_end_column: Option<String> => optional(string("a column")), defaults_to("none");
        /// Types of fields. By default, a column has numbers if all of its cells do. Blanks and placeholders such as
        /// `N/A` are ignored, and leading zeros make a column text.
        pub types: BTreeMap<String, ColumnType> => map(TYPE), sparse;
        /// Values of fields for which the lookup finds none.
        pub defaults: BTreeMap<String, String>
            => map(decimal("text or a number", |text| Ok(text.to_owned()))), sparse;
        /// Whether a field that already exists, such as `src_as`, is set where it is absent or 0. That works for AS
        /// numbers, masks, interfaces, `vlan`, `hostname` and `app`.
        pub fill: bool = false => Boolean, sparse;
        /// Whether the engine starts while the file is missing, and reads it once it appears. Under a supervisor, that
        /// includes a broken file. Needs `fields`.
        pub optional: bool = false => Boolean, sparse;
        /// Code page of the `table`, such as `windows-1250` or `gbk`.
        pub encoding: Option<String>
            => optional(text("an encoding", check_encoding)), defaults_to("UTF-8, or that of the byte order mark");
        /// The table that the gateway writes, with `from: snmp`.
        snmp_file: Option<PathBuf> => Computed;
        /// The table, once it has been loaded.
        loaded: Option<Loaded> => Computed;
    }
    then Self::check;
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Loaded {
    File(Arc<TableFile>),
    Resolver(Arc<Resolver>),
    /// The reason why a table of the input cannot be used, which keeps the input from starting.
    Failed(String),
}

fn file() -> impl Kind<PathBuf> {
    let parse = |path: &str| match path.is_empty() || path.ends_with('/') || path.contains('\0') {
        true => Err(format!("value `{}` is not a file path", shown(path))),
        false => Ok(PathBuf::from(path)),
    };
    text_with("a file path", parse, |path| Written::plain(&path.to_string_lossy()))
}

fn names(count_max: usize) -> impl Kind<Vec<String>> {
    list(count_max, "names", string::<String>("a name")).unique("")
}

/// One name, or a list of them.
struct Names;

impl Kind<Vec<String>> for Names {
    fn read(&self, item: &Item<'_>, _: Option<&Vec<String>>) -> Option<Vec<String>> {
        item.text().map(|name| vec![name.to_owned()]).or_else(|| names(KEY_PARTS_MAX).read(item, None))
    }

    fn write(&self, value: &Vec<String>) -> Written {
        names(KEY_PARTS_MAX).write(value)
    }

    fn shape(&self, _: Option<&Vec<String>>) -> Shape {
        Shape::text("a name").or(names(KEY_PARTS_MAX).shape(None))
    }
}

/// A mapping from fields to columns, or a list of columns.
struct Fields;

impl Kind<BTreeMap<String, String>> for Fields {
    fn read(&self, item: &Item<'_>, _: Option<&BTreeMap<String, String>>) -> Option<BTreeMap<String, String>> {
        if !matches!(item.value(), Value::List(_)) {
            return map(string::<String>("a column")).read(item, None);
        }
        Some(names(LOOKUP_FIELDS_MAX).read(item, None)?.into_iter().map(|name| (name.clone(), name)).collect())
    }

    fn write(&self, value: &BTreeMap<String, String>) -> Written {
        Written::plain(value)
    }

    fn shape(&self, _: Option<&BTreeMap<String, String>>) -> Shape {
        let columns = Kind::<BTreeMap<String, String>>::shape(&map(string::<String>("a column")), None);
        names(LOOKUP_FIELDS_MAX).shape(None).or(columns)
    }
}

impl Lookup {
    fn check(&mut self, item: &Item<'_>) {
        if ["table", "mmdb", "from"].into_iter().filter(|key| item.has(key)).count() != 1 {
            item.error("needs exactly one of `table`, `mmdb` and `from`");
        }
        for key in ["key_columns", "mask_column", "range_end_column", "encoding"]
            .into_iter()
            .filter(|key| item.has(key) && !item.has("table"))
        {
            item.key(key).error("applies only to a `table`");
        }
        for key in ["types", "optional"].into_iter().filter(|key| item.has(key) && item.has("from")) {
            item.key(key).error("applies only to a `table` or an `mmdb`");
        }
        if self.mask_column.is_some() && self.range_end_column.is_some() {
            item.key("range_end_column").error("cannot be combined with `mask_column`");
        }
        if self.mmdb.is_some() && self.key.len() > 1 {
            item.key("key").error("must be one field with an address");
        }
        if !self.key_columns.is_empty() && self.key_columns.len() != self.key.len() {
            item.key("key_columns").error("must have one column for each field in `key`");
        }
        if self.fields.is_empty() && self.mmdb.is_some() {
            item.key("fields").error("is missing; name the values to add, as in {country: country.iso_code}");
        } else if self.fields.is_empty() && self.optional {
            item.key("fields").error("is missing; with `optional`, the columns must be known without the file");
        }
        let fields = self.named_fields();
        if self.is_snmp() && self.key.len() > 1 {
            item.key("key").error("must be one interface index, such as in_if");
        }
        for column in fields.values().filter(|column| self.is_snmp() && !SNMP_COLUMNS.contains(&column.as_str())) {
            item.key("fields").error(format!("`{}` is not one of: {}", shown(column), SNMP_COLUMNS.join(", ")));
        }
        let names =
            self.types.keys().map(|name| ("types", name)).chain(self.defaults.keys().map(|it| ("defaults", it)));
        for (key, name) in names.filter(|(_, name)| !fields.contains_key(*name)) {
            let known = Vec::from_iter(fields.keys().map(String::as_str)).join(", ");
            item.key(key).error(format!("`{}` is not one of the lookup's fields: {known}", shown(name)));
        }
    }

    /// Returns the CSV or MaxMind file.
    pub fn path(&self) -> Option<&Path> {
        self.table.as_deref().or(self.mmdb.as_deref()).or(self.snmp_file.as_deref())
    }

    fn is_snmp(&self) -> bool {
        self.from == Some(LookupFrom::Snmp)
    }

    /// Returns the fields of the key. An interface's index is unique only within its router.
    fn key_fields(&self) -> Vec<String> {
        self.is_snmp().then(|| "exporter".to_owned()).into_iter().chain(self.key.clone()).collect()
    }

    /// Returns the fields that are known without the file, each with its column.
    fn named_fields(&self) -> BTreeMap<String, String> {
        let names: Vec<&str> = match self.from {
            _ if !self.fields.is_empty() => return self.fields.clone(),
            Some(LookupFrom::Dns) => vec!["name"],
            Some(LookupFrom::Exporter) => vec!["name", "description"],
            Some(LookupFrom::Snmp) => SNMP_COLUMNS.into(),
            None => self.types.keys().chain(self.defaults.keys()).map(String::as_str).collect(),
        };
        names.into_iter().map(|name| (name.to_owned(), name.to_owned())).collect()
    }

    fn named_columns(&self) -> Vec<Column> {
        let column = |(field, name): (String, String)| {
            let column_type = match self.types.get(&field) {
                Some(declared) => *declared,
                None if self.is_snmp() && name == "speed" => ColumnType::Number,
                None if self.from.is_none() => ColumnType::Any,
                None => ColumnType::Text,
            };
            Column { name, column_type, is_declared: column_type != ColumnType::Any }
        };
        self.named_fields().into_iter().map(column).collect()
    }

    fn file_spec(&self, input: &Spec) -> Option<FileSpec> {
        let key_columns = if self.is_snmp() { &SNMP_KEY_COLUMNS.map(String::from)[..] } else { &self.key_columns };
        let key = |(part, field): (usize, &String)| KeyColumn {
            name: key_columns.get(part).unwrap_or(field).clone(),
            has_fallback: key_columns.is_empty(),
            key_type: input.key_type(field),
        };
        let keys = self.key_fields().iter().enumerate().map(key).collect();
        let mask =
            self.mask_column.clone().map(|name| if name == "none" { Networks::InKey } else { Networks::Mask(name) });
        let networks = mask.or(self.range_end_column.clone().map(Networks::RangeEnd));
        let networks = networks.or(self.is_snmp().then_some(Networks::InKey));
        let csv = Format::Csv {
            keys,
            networks,
            has_all_columns: self.fields.is_empty() && !self.is_snmp(),
            encoding: self.encoding.clone(),
        };
        let format = if self.mmdb.is_none() { csv } else { Format::Mmdb };
        Some(FileSpec { path: self.path()?.to_owned(), format, columns: self.named_columns() })
    }

    /// Returns the settings in the decoder's terms. A table that has not been loaded is empty.
    pub(super) fn spec(&self) -> LookupSpec {
        let (source, columns) = match (&self.loaded, self.from) {
            (Some(Loaded::File(file)), _) => (LookupSource::Table(file.table()), Some(file.spec().columns.clone())),
            (Some(Loaded::Resolver(resolver)), _) => (LookupSource::Resolver(resolver.table()), None),
            (None, Some(LookupFrom::Dns)) => (LookupSource::Resolver(Arc::default()), None),
            (None, Some(LookupFrom::Exporter)) => (LookupSource::Exporter, None),
            (None | Some(Loaded::Failed(_)), _) => (LookupSource::Table(Arc::default()), None),
        };
        let are_named = self.from.is_some() || !self.fields.is_empty();
        let columns = columns.or_else(|| are_named.then(|| self.named_columns()));
        // The columns that the header has supplied follow the named ones.
        let mut names = self.named_fields().into_keys();
        let field = |Column { name: column, column_type, .. }| {
            let name = names.next().unwrap_or_else(|| column.clone());
            LookupField { default: self.defaults.get(&name).cloned(), name, column, column_type }
        };
        let key_prefix = self.key.first().filter(|_| self.from.is_some() && self.fields.is_empty());
        LookupSpec {
            key: self.key_fields(),
            source,
            prefix: self.prefix.clone().or(key_prefix.map(|key| format!("{key}_"))).unwrap_or_default(),
            fields: columns.map(|columns| columns.into_iter().map(field).collect()),
            fills: self.fill,
            is_worldwide: self.mmdb.is_some() || self.from == Some(LookupFrom::Dns),
        }
    }
}

impl Input {
    /// Returns the reason why a lookup table keeps the input from starting.
    pub fn table_error(&self) -> Option<&str> {
        let mut lookups = self.decoding.iter().flat_map(|decoding| &decoding.lookup);
        lookups.find_map(|it| if let Some(Loaded::Failed(error)) = &it.loaded { Some(error.as_str()) } else { None })
    }
}

impl Config {
    /// Returns the lookups of all inputs.
    pub fn lookups(&self) -> impl Iterator<Item = &Lookup> {
        self.inputs.iter().flat_map(|input| &input.decoding).flat_map(|decoding| &decoding.lookup)
    }

    fn lookups_mut(&mut self) -> impl Iterator<Item = &mut Lookup> {
        self.inputs.iter_mut().flat_map(|input| &mut input.decoding).flat_map(|it| &mut it.lookup)
    }

    pub(super) fn set_snmp_file(&mut self) {
        let file = self.gateway.snmp_file.clone();
        self.lookups_mut().filter(|lookup| lookup.is_snmp()).for_each(|lookup| lookup.snmp_file.clone_from(&file));
    }

    pub(super) fn resolve_table_paths(&mut self, directory: &Path) {
        for path in self.lookups_mut().flat_map(|lookup| lookup.table.iter_mut().chain(&mut lookup.mmdb)) {
            *path = directory.join(&*path);
        }
    }

    /// Returns the files that have been loaded, each once.
    pub fn table_files(&self) -> Vec<Arc<TableFile>> {
        let mut files = Vec::new();
        for lookup in self.lookups() {
            if let Some(Loaded::File(file)) = &lookup.loaded
                && !files.contains(file)
            {
                files.push(file.clone());
            }
        }
        files
    }

    /// Returns the resolver of the DNS lookups, once it is loaded.
    pub fn resolver(&self) -> Option<Arc<Resolver>> {
        self.lookups()
            .find_map(|it| if let Some(Loaded::Resolver(own)) = &it.loaded { Some(own.clone()) } else { None })
    }

    /// Reads the files of all lookups, and checks the inputs against their columns.
    pub fn load_tables(&mut self) -> Result<(), String> {
        let is_unattended = self.places.is_unattended;
        self.reload_tables(Vec::new(), None, &|_| is_unattended).map(drop)
    }

    /// Reads the files of the inputs that have a [`table_error`](Input::table_error) again.
    pub fn retry_tables(&mut self) {
        let (mut loader, mut resolver) = (self.table_loader(Vec::new()), self.resolver());
        for index in 0..self.inputs.len() {
            if self.inputs[index].table_error().is_some() {
                // The input keeps the error.
                let _ = self.attach_tables(index, &mut loader, &mut resolver);
            }
        }
    }

    /// Like [`load_tables`](Self::load_tables), but continues the running files and DNS cache. Their contents change
    /// when the result is committed. An input that `may_stay_down` gets a [`table_error`](Input::table_error) instead.
    pub fn reload_tables(
        &mut self,
        running: Vec<Arc<TableFile>>,
        mut resolver: Option<Arc<Resolver>>,
        may_stay_down: &dyn Fn(&Input) -> bool,
    ) -> Result<Loader, String> {
        let mut loader = self.table_loader(running);
        for index in 0..self.inputs.len() {
            match self.attach_tables(index, &mut loader, &mut resolver) {
                Err(error) if !may_stay_down(&self.inputs[index]) => return Err(error),
                _ => {}
            }
        }
        Ok(loader)
    }

    fn table_loader(&self, running: Vec<Arc<TableFile>>) -> Loader {
        let mut loader = Loader::new(running);
        loader.growth_bytes_max = self.places.memory_limit_bytes.map(|limit| limit / super::decoder_memory::CSV_FACTOR);
        loader.accepts_broken = self.places.is_unattended;
        loader
    }

    /// Gives an input all its tables, or else none of its files, and the error.
    fn attach_tables(
        &mut self,
        index: usize,
        loader: &mut Loader,
        resolver: &mut Option<Arc<Resolver>>,
    ) -> Result<(), String> {
        let input = &mut self.inputs[index];
        let spec = input.decoder_spec(&self.limits).filter(|spec| !spec.lookups.is_empty());
        let (Some(spec), Some(decoding)) = (spec, &mut input.decoding) else { return Ok(()) };
        let attached = decoding.lookup.iter_mut().enumerate().try_for_each(|(position, lookup)| {
            let place = || self.places.of(&format!("inputs[{index}].lookup[{position}]"));
            let file = lookup.file_spec(&spec).map(|file| loader.load(&file, lookup.optional || lookup.is_snmp()));
            let file = file.transpose().map_err(|error| format!("{}: {error}", place()))?;
            let is_dns = lookup.from == Some(LookupFrom::Dns);
            let resolver = is_dns.then(|| Loaded::Resolver(resolver.get_or_insert_default().clone()));
            lookup.loaded = file.map(Loaded::File).or(resolver);
            Ok(())
        });
        let checked = attached.and_then(|()| {
            let plan = input.decoder_spec(&self.limits).map(Plan::new).transpose();
            plan.map(drop).map_err(|error| format!("{}: {error}", self.places.of(&format!("inputs[{index}]"))))
        });
        checked.inspect_err(|error| {
            let lookups = input.decoding.iter_mut().flat_map(|decoding| &mut decoding.lookup);
            lookups.filter(|it| it.path().is_some()).for_each(|it| it.loaded = Some(Loaded::Failed(error.clone())));
        })
    }

    /// Returns warnings about the loaded files, including the optional ones that are missing.
    pub fn table_warnings(&self) -> Vec<String> {
        let warning = |file: &Arc<TableFile>| {
            let status = file.status();
            let missing = status.error.map(|error| format!("{error}; its lookups find nothing until it appears"));
            missing.or(status.warning.map(|warning| format!("{}: {warning}", file.spec().path.display())))
        };
        self.table_files().iter().filter_map(warning).collect()
    }
}
