//! One run of the engine: its admin interfaces, its status, and its shutdown or handover.
//!
//! - **Thread**: the main thread.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use eventstream_admin::{ControlSocket, ReloadRequest, Signal, Signals, StatusLine};
use eventstream_control::engine::{Control, Engine, RetiredEngine};
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_handover::takeover::{Predecessor, Successor};
use eventstream_handover::{Bundle, WantedConnections};
use eventstream_metrics::Report;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, Interval};

use super::announcement::{announcement, layout};
use super::blocking::{ShutdownThread, on_new_thread};
use super::process::Process;
use super::supervisor::{self, Supervisor};
use super::{LOG_FLUSH_TIMEOUT, LOG_TARGET, admin_port, reloads, stop_losses};
use crate::control_socket::socket_paths;
use crate::output::Output;

/// Maximum time to wait for standard output or standard error while no process reads the sockets.
const GAP_FLUSH_TIMEOUT: Duration = Duration::from_millis(20);

/// The outcome of a run.
pub enum Outcome {
    Stopped(Box<Report>),
    /// The engine has drained, and the successor is waiting for these descriptors to be released.
    HandedOver(Box<RetiredEngine>, Bundle, Successor),
}

/// The reason for stopping a run.
enum Ending {
    Shutdown,
    /// systemd is restarting the service, and holds its sockets.
    Restart,
    Takeover(Successor),
}

/// The admin interfaces of a run.
struct Interfaces {
    reload: mpsc::Sender<ReloadRequest>,
    reloads: JoinHandle<()>,
    takeovers: mpsc::UnboundedReceiver<UnixStream>,
    control_socket: Option<JoinHandle<()>>,
    http: Option<JoinHandle<()>>,
}

/// The supervisor, if there is one, the timer for its notifications, and the means to continue them in a shutdown.
struct Notifier {
    supervisor: Option<Supervisor>,
    tick: Interval,
    control: Control,
    thread: ShutdownThread,
    /// Whether SIGTERM or SIGINT has arrived.
    has_signal: bool,
    /// Whether SIGHUP has arrived during the shutdown.
    is_reload_pending: bool,
}

impl Process<'_> {
    /// Serves until a signal arrives, `--seconds` has elapsed or a successor is ready, and then drains the engine.
    pub async fn serve(&mut self, engine: Engine) -> Result<Outcome, String> {
        // The pause lets the runtime deliver a signal that arrived during startup.
        if self.predecessor.as_ref().is_some_and(Predecessor::is_waiting)
            && self.unless_stopped(tokio::time::sleep(Duration::from_millis(1))).await.is_none()
        {
            return Err("the takeover was cancelled by a signal; the old engine resumes".to_owned());
        }
        let (control, has_store) = (engine.control(), self.store.is_some());
        let thread = ShutdownThread::start(&control)?;
        let mut interfaces = self.open(&control).await;
        let supervisor = Supervisor::from_env();
        // The first tick fires immediately.
        let tick = tokio::time::interval(supervisor.as_ref().map_or(supervisor::INTERVAL, Supervisor::interval));
        let mut notifier = Notifier {
            supervisor,
            tick,
            control: control.clone(),
            thread,
            has_signal: false,
            is_reload_pending: false,
        };
        let ending = self.wait_for_ending(&control, &mut interfaces, &mut notifier, has_store).await;
        let Interfaces { reloads, control_socket, http, takeovers, .. } = interfaces;
        reloads.abort();
        drop(takeovers);
        // The engine still receives meanwhile. A successor starts its gateway only after the handover.
        let (bridges, serving) = (self.bridges.clone(), control.clone());
        let is_end_of_log = matches!(ending, Ending::Shutdown) || self.has_lost_directory;
        notifier.during(&mut self.signals, move || bridges.stop(&serving, is_end_of_log)).await?;
        let timeout = control.config().drain.timeout;
        let successor = match ending {
            Ending::Shutdown => {
                // Dropping the task removes the socket file. The HTTP interface stays, and reports the draining state.
                stop(control_socket).await;
                // The handlers have another timeout to save their state.
                notifier.supervisor.iter_mut().for_each(|supervisor| supervisor.notify_stopping(2 * timeout));
                let report = notifier.during(&mut self.signals, || engine.drain()).await?;
                if let Some(path) = self.stop_losses_path.as_ref().filter(|_| !report.shutdown_losses.is_empty()) {
                    stop_losses::save(path, &report.run_id, &format!("Lost: {}.", report.shutdown_losses.join("; ")));
                }
                return Ok(Outcome::Stopped(Box::new(report)));
            }
            Ending::Restart => {
                // systemd starts the next process only once this one has exited.
                [&self.log.output, self.screen].into_iter().for_each(|output| output.limit_flushes(GAP_FLUSH_TIMEOUT));
                None
            }
            Ending::Takeover(successor) => Some(successor),
        };
        tracing::info!(target: LOG_TARGET, "handing the sockets over to the next process");
        // The inputs, the clients, the cluster, the drain and the handlers each have their own timeout.
        notifier.supervisor.iter_mut().for_each(|supervisor| supervisor.notify_stopping(5 * timeout));
        let closing = notifier.during(&mut self.signals, || {
            let wanted = successor.as_ref().map_or_else(WantedConnections::all, Successor::wanted_connections);
            engine.keep_connections(wanted);
            let descriptors = engine.commit_to_restart();
            successor.iter().for_each(|successor| successor.send_descriptors(&descriptors));
            engine.close_connections();
            (engine, descriptors, successor)
        });
        let (engine, descriptors, successor) = closing.await?;
        // From now on, operators and probes wait in the backlog for the next run.
        stop(control_socket).await;
        stop(http).await;
        let retired = notifier.during(&mut self.signals, || engine.retire()).await?;
        self.is_reload_pending |= notifier.is_reload_pending;
        self.is_stop_pending = notifier.has_signal;
        Ok(match successor {
            Some(successor) => Outcome::HandedOver(Box::new(retired), descriptors, successor),
            None => Outcome::Stopped(Box::new(retired.report())),
        })
    }

    /// Opens the admin interfaces, drops this thread's privileges, lets the engine serve, and announces that it does.
    async fn open(&mut self, control: &Control) -> Interfaces {
        let Self { options, log, screen, privileges, .. } = *self;
        let (config, changing) = (control.config(), log.clone());
        control.on_log_change(move |changed| changing.change(changed));
        // This applies to this thread and the runtime's threads. The engine has confined its own.
        let cpus = &control.plan().control_cpus;
        if let Err(error) = eventstream_core::runtime::confine(cpus) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot exclude the control plane from the data threads' CPUs; latency may increase");
        }
        [&log.output, screen].into_iter().for_each(|output| output.confine(cpus));
        let (reload, requests) = mpsc::channel(1);
        let reloads =
            tokio::spawn(reloads::serve(requests, control.clone(), options.layout.clone(), self.bridges.clone()));
        if std::mem::take(&mut self.is_reload_pending) {
            drop(reload.try_send(ReloadRequest::by_signal()));
        }
        let (takeover, takeovers) = mpsc::unbounded_channel();
        let socket = ControlSocket::bind_for_restarts(
            socket_paths(&config, eventstream_admin::private_folder),
            control,
            takeover,
        );
        let socket = socket.inspect_err(|error| {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot open a control socket; commands such as `eventstream status`, `state` and `reload` cannot \
                 reach this engine"
            );
        });
        let control_path = socket.as_ref().ok().map(|socket| socket.path().to_owned());
        let control_socket = socket.ok().map(|socket| tokio::spawn(socket.serve(control.clone(), reload.clone())));
        let admin = (config.admin.address, config.admin.port).into();
        let (admin_address, http) = config.admin.enabled.then(|| admin_port::open(admin, control)).unzip();
        threads::begin(ThreadWork::Files);
        if let Some(refused) = privileges.refused() {
            tracing::warn!(
                target: LOG_TARGET, %refused,
                "the kernel did not allow the process to drop some privileges; continuing without dropping those \
                 privileges"
            );
        }
        self.predecessor.take().into_iter().for_each(|mut predecessor| predecessor.confirm());
        self.bridges.reserve(control);
        // Admit clients last. They all reconnect at once after a restart, and must not crowd out the admin interfaces.
        control.start_serving(self.store.take());
        self.stop_losses_path = stop_losses::path(&config, control_path.as_deref());
        self.stop_losses_path.iter().for_each(|path| stop_losses::report(path, control));
        self.bridges.start(control);
        wait_for_link(control).await;
        let _ = log.output.flush(LOG_FLUSH_TIMEOUT);
        screen.print(
            layout(control, privileges, options.verbose)
                + &announcement(control, &config, control_path.as_deref(), admin_address.flatten()),
        );
        Interfaces { reload, reloads, takeovers, control_socket, http }
    }

    async fn wait_for_ending(
        &mut self,
        control: &Control,
        interfaces: &mut Interfaces,
        notifier: &mut Notifier,
        has_store: bool,
    ) -> Ending {
        let Some(signals) = self.signals.as_mut().filter(|_| !self.is_stop_pending) else { return Ending::Shutdown };
        let mut status = Status { screen: self.screen, line: StatusLine::default(), is_missing: false };
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        tick.tick().await;
        let elapsed = self.ready_at.get_or_insert_with(Instant::now).elapsed();
        let end =
            tokio::time::sleep(self.options.seconds.map_or(Duration::MAX, Duration::from_secs).saturating_sub(elapsed));
        tokio::pin!(end);
        let (mut negotiation, mut negotiating) = (JoinSet::new(), None::<UnixStream>);
        let ending = loop {
            tokio::select! {
                signal = signals.next() => match signal {
                    Signal::End => {
                        notifier.has_signal = true;
                        // The packaged unit sends SIGINT for a restart, and SIGTERM for a stop.
                        break if has_store && signals.was_interrupt() { Ending::Restart } else { Ending::Shutdown };
                    }
                    // If a request is already queued, it will read the current file, so this one can be dropped.
                    Signal::Reload => drop(interfaces.reload.try_send(ReloadRequest::by_signal())),
                },
                Some(stream) = interfaces.takeovers.recv() => if has_store {
                    Successor::refuse(&stream, "systemd holds this engine's sockets; use `systemctl restart`");
                } else if !negotiation.is_empty() {
                    Successor::refuse(&stream, "another takeover is in progress");
                } else {
                    negotiating = stream.try_clone().ok();
                    let control = control.clone();
                    negotiation.spawn(async { on_new_thread(move || negotiate(stream, &control)).await? });
                },
                Some(result) = negotiation.join_next() => {
                    match result.unwrap_or_else(|error| Err(error.to_string())) {
                        Ok(successor) => return Ending::Takeover(successor),
                        Err(reason) => count_failure(control, &reason),
                    }
                    negotiating = None;
                },
                _ = tick.tick() => {
                    self.log.print_held_back(false);
                    self.has_lost_directory = control.is_data_directory_replaced();
                    self.failure = control.dead_thread().map(|thread| {
                        format!("the thread {thread} has died; the events that it held or did not read are lost")
                    });
                    if self.has_lost_directory || self.failure.is_some() {
                        break if has_store { Ending::Restart } else { Ending::Shutdown };
                    }
                    if !self.options.quiet {
                        status.print(control);
                    }
                },
                _ = notifier.tick.tick() => notifier.supervisor.iter_mut().for_each(|supervisor| supervisor.notify_status(control)),
                () = &mut end => break Ending::Shutdown,
            }
        };
        negotiating.iter().for_each(|stream| Successor::refuse(stream, "the running engine is shutting down"));
        ending
    }
}

/// Waits until a link that the start has reset is back, or overdue.
async fn wait_for_link(control: &Control) {
    if control.is_link_resetting() {
        tracing::info!(target: LOG_TARGET, "attaching the XDP program has reset the NIC; waiting for its link");
    }
    while control.is_link_resetting() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Lets a successor prepare, unless the handover would lose events.
fn negotiate(stream: UnixStream, control: &Control) -> Result<Successor, String> {
    let refusals = stream.try_clone().map_err(|error| format!("cannot use the successor's connection: {error}"))?;
    let check =
        || control.wait_for_takeover().inspect(|reason| Successor::refuse(&refusals, reason)).map_or(Ok(()), Err);
    check()?;
    tracing::info!(target: LOG_TARGET, "a successor is preparing to take over");
    let successor = Successor::negotiate(stream, control.offer())?;
    // The disk may have failed or stalled while the successor was preparing.
    check().map(|()| successor)
}

fn count_failure(control: &Control, reason: &str) {
    control.count_failed_takeover();
    tracing::warn!(target: LOG_TARGET, %reason, "the takeover failed before its commit point; continuing");
}

async fn stop(task: Option<JoinHandle<()>>) {
    if let Some(task) = task {
        task.abort();
        let _ = task.await;
    }
}

impl Notifier {
    /// Runs a step of the shutdown, while this thread serves HTTP, feeds the watchdog and awaits a second signal.
    async fn during<T: Send + 'static>(
        &mut self,
        signals: &mut Option<Signals>,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let mut running = std::pin::pin!(self.thread.run(step));
        loop {
            tokio::select! {
                result = &mut running => return result,
                Some(signal) = async { Some(signals.as_mut()?.next().await) } => match signal {
                    Signal::Reload => self.is_reload_pending = true,
                    // The shutdown may have had another cause than a signal.
                    Signal::End if !std::mem::replace(&mut self.has_signal, true) => {}
                    Signal::End => {
                        tracing::warn!(target: LOG_TARGET, "received another signal; no longer waiting for senders, handlers or the disk");
                        self.control.cut_drain_short();
                    }
                },
                _ = self.tick.tick() => if let Some(supervisor) = &mut self.supervisor {
                    supervisor.notify_draining(self.control.needs_more_time());
                },
            }
        }
    }
}

/// Prints a status line once per second.
struct Status<'a> {
    screen: &'a Output,
    line: StatusLine,
    /// Whether the last line could not be written. Used to log the failure only once.
    is_missing: bool,
}

impl Status<'_> {
    fn print(&mut self, control: &Control) {
        let printed = self.screen.print_now_or_never(self.line.next(&control.report()) + "\n");
        if let Err(reason) = &printed
            && !self.is_missing
        {
            tracing::warn!(target: LOG_TARGET, %reason, "cannot print the status line; continuing without it");
        }
        self.is_missing = printed.is_err();
    }
}
