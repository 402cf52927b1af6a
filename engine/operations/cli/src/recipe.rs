//! `eventstream recipe`: installs a packaged recipe as the service's configuration.
//!
//! **Invariant**: a file that the operator has edited is replaced only with `--force`, and then kept as a backup.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use eventstream_config::Config;
use eventstream_settings::TEXT_BYTES_MAX;
use eventstream_text::replace::{self, Access};

use crate::check::CheckOptions;
use crate::print;
use crate::sandbox::user;

const CONFIG_DIRECTORY: &str = "/etc/eventstream";
const CONFIG_FILE: &str = "eventstream.yaml";
const PACKAGED_CONFIG: &[u8] = include_bytes!("../../../../packaging/eventstream.yaml");
const LOGROTATE_FILE: &str = "/etc/logrotate.d/eventstream-gateway";
const SEPARATE_GATEWAY_FILE: &str = "/etc/eventstream-gateway/eventstream-gateway.yaml";

#[derive(clap::Subcommand)]
pub(crate) enum RecipeCommand {
    /// Lists the recipes.
    List,
    /// Checks a recipe, copies it to /etc/eventstream, and restarts the service. Needs root.
    ///
    /// Also sets up log rotation, and creates a self-signed certificate if the recipe needs one that is missing.
    Install {
        /// The recipe's name, or the path of its directory.
        name: PathBuf,
        /// Replace edited files too, and keep each as a numbered backup.
        #[arg(long)]
        force: bool,
        /// Only copy the files, to this directory.
        #[arg(long, value_name = "DIRECTORY")]
        to: Option<PathBuf>,
    },
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let mut paths = Vec::from_iter(fs::read_dir(directory).map_err(at(directory))?.flatten().map(|entry| entry.path()));
    paths.sort();
    Ok(paths)
}

impl RecipeCommand {
    pub fn run(&self) -> Result<(), String> {
        let binary = std::env::current_exe().map_err(|error| format!("cannot locate this binary: {error}"))?;
        let recipes = binary.ancestors().nth(2).unwrap_or(Path::new("/usr")).join("share/eventstream/recipes");
        let Self::Install { name, force, to } = self else {
            let advice =
                "without a package, pass a directory from the repository's configs/recipes to `recipe install`";
            return entries(&recipes).map_err(|error| format!("{error}; {advice}"))?.iter().try_for_each(|recipe| {
                let text = fs::read_to_string(recipe.join(CONFIG_FILE)).map_err(at(recipe))?;
                let summary = text.lines().next().unwrap_or_default().trim_start_matches(['#', ' ']);
                print(format!("{:24} {summary}", recipe.file_name().unwrap_or_default().to_string_lossy()))
            });
        };
        let source = if name.to_string_lossy().contains('/') { name.clone() } else { recipes.join(name) };
        if !source.join(CONFIG_FILE).exists() {
            return Err(format!("{} is not a recipe; `eventstream recipe list` shows their names", source.display()));
        }
        let shipped = entries(&recipes).unwrap_or_default();
        let is_hidden = |file: &PathBuf| file.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        let files = entries(&source)?.into_iter().filter(|file| !(file.is_dir() && is_hidden(file)));
        let files = files.map(|file| RecipeFile::new(&file, to.as_deref(), &shipped));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        if let Some(RecipeFile { path, .. }) = files.iter().find(|file| file.is_edited && !force) {
            let advice = "with --force, it is replaced and kept as a backup";
            return Err(format!("{} has been edited, so nothing was installed; {advice}", path.display()));
        }
        let installed = to.as_deref().unwrap_or(Path::new(CONFIG_DIRECTORY)).join(CONFIG_FILE);
        if !force && shortens_retention(&installed, &source.join(CONFIG_FILE)) {
            return Err(format!(
                "{} keeps more events than this recipe, which would replace it and delete them; merge the two files, \
                 or use --force",
                installed.display()
            ));
        }
        if to.is_some() { files.iter().try_for_each(RecipeFile::install) } else { install_service(&source, &files) }
    }
}

fn shortens_retention(installed: &Path, recipe: &Path) -> bool {
    let [Ok(old), Ok(new)] = [installed, recipe].map(|file| Config::load(file).map(|config| config.storage)) else {
        return false;
    };
    // A stream that the recipe lacks keeps its limits.
    let is_shorter = old.policies().any(|(name, old)| {
        new.policies().find(|(other, _)| *other == name).is_some_and(|(_, new)| {
            let [old_age, new_age] = [old, new].map(|policy| policy.retention_age.unwrap_or(Duration::MAX));
            new.retention_bytes < old.retention_bytes || new_age < old_age
        })
    });
    is_shorter && old.directory == new.directory && fs::read(installed).is_ok_and(|text| text != PACKAGED_CONFIG)
}

struct RecipeFile {
    content: Vec<u8>,
    /// The place where it is installed.
    path: PathBuf,
    /// Whether that has a file which no package has shipped.
    is_edited: bool,
}

impl RecipeFile {
    fn new(source: &Path, directory: Option<&Path>, recipes: &[PathBuf]) -> Result<Self, String> {
        let content = eventstream_text::file::read(source, TEXT_BYTES_MAX).map_err(at(source))?;
        let name = source.file_name().unwrap_or_default();
        let path = match directory {
            None if name == "logrotate.conf" => LOGROTATE_FILE.into(),
            _ => directory.unwrap_or(Path::new(CONFIG_DIRECTORY)).join(name),
        };
        let mut shipped = recipes.iter().filter_map(|recipe| fs::read(recipe.join(name)).ok());
        let is_edited = match fs::read(&path) {
            Ok(old) => old != content && old != PACKAGED_CONFIG && shipped.all(|file| file != old),
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(at(&path)(error)),
        };
        Ok(Self { content, path, is_edited })
    }

    fn install(&self) -> Result<(), String> {
        // logrotate ignores names that end with a tilde.
        let (path, beside) = (&self.path, |number: u64| self.path.with_added_extension(format!("~{number}~")));
        if self.is_edited {
            let backup = (1..).map(beside).find(|it| !it.exists()).unwrap_or_default();
            fs::hard_link(path, &backup).map_err(at(&backup))?;
            print(format!("kept your file as {}", backup.display()))?;
        }
        create_parent(path)?;
        replace::replace(&Access::Public, path, &self.content).map_err(at(path))?;
        print(format!("installed {}", path.display()))
    }
}

/// Creates a file's directory so that the services can enter it, whatever the umask is.
fn create_parent(file: &Path) -> Result<(), String> {
    let Some(directory) = file.parent().filter(|directory| !directory.exists()) else { return Ok(()) };
    let created = fs::create_dir_all(directory);
    created.and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o755))).map_err(at(directory))
}

fn install_service(source: &Path, files: &[RecipeFile]) -> Result<(), String> {
    let service_user = user::named("eventstream").ok().filter(|_| rustix::process::geteuid().is_root());
    let service_user =
        service_user.ok_or("this needs root and the package eventstream; to only copy the files, use --to")?;
    let (owner, group) = (service_user.uid.as_raw(), service_user.gid.as_raw());
    let config = Config::load(source.join(CONFIG_FILE)).map_err(|errors| errors.to_string())?;
    for tls in config.inputs.iter().filter_map(|input| input.stream.tls.as_ref()) {
        if let Some((certificate, key)) = tls.cert_file.as_ref().zip(tls.key_file.as_ref())
            && !(certificate.exists() || key.exists())
        {
            sign_certificate([certificate, key], group)?;
        }
        // Root's check would pass, and the service would then fail to start.
        let is_private = |file: fs::Metadata| file.uid() != owner && file.mode() & 0o044 == 0;
        if let Some(file) = tls.cert_file.iter().chain(&tls.key_file).find(|file| file.metadata().is_ok_and(is_private))
        {
            return Err(format!(
                "the service cannot read {}; give it the group eventstream and mode 640",
                file.display()
            ));
        }
    }
    // Only a strict check reports a failure by its exit code.
    let _ = CheckOptions { config: source.join(CONFIG_FILE), gateway: None, node: None, strict: false }.run()?;
    files.iter().try_for_each(RecipeFile::install)?;
    if Path::new(SEPARATE_GATEWAY_FILE).exists() {
        eprintln!(
            "eventstream: warning: the bridges in {SEPARATE_GATEWAY_FILE} run too. If the recipe replaces them, remove \
             that file, and run `systemctl stop eventstream-gateway`"
        );
    }
    execute(Command::new("systemctl").args(["restart", "eventstream"])).map_err(|error| {
        format!(
            "{error}\nThe files are installed, but the service is down; `systemctl status eventstream` has the cause"
        )
    })?;
    if config.gateway_text().is_some() {
        execute(Command::new("systemctl").args(["start", "eventstream-bridges"]))?;
    }
    print("restarted the service; `eventstream status` shows its state")
}

fn sign_certificate(files @ [certificate, key]: [&Path; 2], group: u32) -> Result<(), String> {
    files.into_iter().try_for_each(create_parent)?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut command = Command::new("openssl");
    command.args("req -x509 -newkey rsa:2048 -nodes -days 3653 -addext basicConstraints=critical,CA:FALSE".split(' '));
    command.args(["-subj", &format!("/CN={host}"), "-addext", &format!("subjectAltName=DNS:{host}")]);
    execute(command.arg("-out").arg(certificate).arg("-keyout").arg(key)).map_err(|error| {
        format!(
            "cannot create {}: {error}; install openssl, or your own certificate and {}",
            certificate.display(),
            key.display()
        )
    })?;
    for file in files {
        chown(file, None, Some(group))
            .and_then(|()| fs::set_permissions(file, Permissions::from_mode(0o640)))
            .map_err(at(file))?;
    }
    print(format!("created {}, which is self-signed for {host} and expires in ten years", certificate.display()))
}

fn execute(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run {name}: {error}"))?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
