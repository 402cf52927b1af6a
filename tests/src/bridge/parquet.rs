//! Reads the Parquet files that a bridge has written.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::Field;
use parquet::schema::types::Type;

/// Returns the Parquet files below a directory, sorted by path.
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "parquet"));
    files.sort();
    files
}

/// Returns one column of a file as text.
pub fn file_column(path: &Path, name: &str) -> Vec<String> {
    let reader = SerializedFileReader::new(File::open(path).unwrap()).unwrap();
    let schema = reader.metadata().file_metadata().schema();
    let fields = schema.get_fields().iter().filter(|field| field.name() == name).cloned().collect();
    let projection = Type::group_type_builder(schema.name()).with_fields(fields).build().unwrap();
    let values = reader.get_row_iter(Some(projection)).unwrap().map(|row| row.unwrap().into_columns().remove(0).1);
    values.map(|value| if let Field::Str(text) = value { text } else { value.to_string() }).collect()
}

/// Returns one column of all files below a directory.
pub fn column(directory: &Path, name: &str) -> Vec<String> {
    files(directory).iter().flat_map(|path| file_column(path, name)).collect()
}
