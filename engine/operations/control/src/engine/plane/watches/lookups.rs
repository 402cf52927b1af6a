//! Keeps the threads running that the configured lookups need. They inherit the control thread's CPUs.

use eventstream_config::Config;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_lookup::Watcher;

const LOG_TARGET: &str = "eventstream::engine::decoding";

#[derive(Default)]
pub(crate) struct LookupWatch {
    watcher: Watcher,
    has_failed: bool,
}

impl LookupWatch {
    pub fn follow(&mut self, config: &Config) {
        let resolving =
            config.resolver().map_or(Ok(()), |resolver| resolver.start(|| threads::begin(ThreadWork::Data)));
        let result = self.watcher.follow(config.table_files(), || threads::begin(ThreadWork::Files)).and(resolving);
        if !std::mem::replace(&mut self.has_failed, result.is_err())
            && let Err(error) = result
        {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot start a thread; retrying. Until then, changed lookup tables and DNS names are not loaded"
            );
        }
    }
}
