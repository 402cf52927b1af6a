//! The additions of a binary to the command line: its handlers, and perhaps its own settings.

use std::sync::OnceLock;

use eventstream_config::{Config, ConfigErrors};
use eventstream_worker::{Handlers as _, SharedHandlers};

type CheckSettings = fn(&Config) -> Result<(), ConfigErrors>;
pub(crate) type MakeHandlers = Box<dyn FnOnce(&Config) -> Result<SharedHandlers, ConfigErrors>>;

/// The parts that every command needs when it loads a configuration. [`Program::install`] sets them once.
static TRAITS: OnceLock<Traits> = OnceLock::new();

#[derive(Clone, Copy, Default)]
struct Traits {
    /// Every command must know this, to plan the layout that `run` builds.
    has_custom_handlers: bool,
    /// `None` if the binary ignores the section `application`.
    check_settings: Option<CheckSettings>,
}

/// The code that runs inside the engine.
pub struct Program {
    traits: Traits,
    handlers: MakeHandlers,
}

impl Program {
    pub fn new(handlers: SharedHandlers) -> Self {
        let traits = Traits { has_custom_handlers: handlers.are_custom(), check_settings: None };
        Self { traits, handlers: Box::new(|_| Ok(handlers)) }
    }

    /// Describes an application that has settings. `handlers` gets the configuration with which the engine starts.
    pub fn with_settings(
        check: CheckSettings,
        handlers: impl FnOnce(&Config) -> Result<SharedHandlers, ConfigErrors> + 'static,
    ) -> Self {
        Self { traits: Traits { has_custom_handlers: true, check_settings: Some(check) }, handlers: Box::new(handlers) }
    }

    pub(crate) fn install(self) -> MakeHandlers {
        TRAITS.get_or_init(|| self.traits);
        self.handlers
    }
}

/// Notes in `config` which program it is for.
pub(crate) fn adapt(config: &mut Config) {
    let Traits { has_custom_handlers, check_settings } = TRAITS.get().copied().unwrap_or_default();
    config.places.has_custom_handlers = has_custom_handlers;
    if check_settings.is_none() {
        config.ignore_application();
    }
}

pub(crate) fn check_settings(config: &Config) -> Result<(), ConfigErrors> {
    TRAITS.get().and_then(|traits| traits.check_settings).map_or(Ok(()), |check| check(config))
}
