//! The communication between `roster` and its watchdog, whose standard input is a socket.
//!
//! `roster` first sends its own standard input, for the command. After that, each message has eight bytes.

use std::{
    ffi::OsString,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use rustix::{
    io::{FdFlags, fcntl_setfd},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
        recvmsg, sendmsg,
    },
    process::Signal,
    time::{ClockId, clock_gettime},
};
use tokio::{io::AsyncReadExt as _, net::UnixStream};

/// The watchdog's `argv[0]`. It doesn't contain "roster", so that the watchdog survives `pkill -9 -f roster`.
pub(super) const WATCHDOG_NAME: &str = "lock-watchdog";
/// The maximum time between two checks of a deadline. Timers stop while the host is suspended, but leases still expire.
pub(super) const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
const KIND_BITS: u32 = 8;

#[derive(Clone, Copy)]
pub(super) enum Message {
    /// From the watchdog: it has installed its signal handlers.
    Ready,
    /// From `roster`: the time since boot at which to kill everything. The first deadline starts the command.
    Deadline(Duration),
    /// From `roster`: a signal for the command. SIGINT and SIGQUIT go to its process group, as from a terminal.
    Forward(Signal),
    /// From the watchdog: the exit code of the command.
    Exited(u8),
    /// From `roster`: the order to kill the remaining processes, and to exit.
    Finish { spares_daemons: bool },
    /// From the watchdog: it has killed the processes.
    Finished,
}

impl Message {
    pub(super) fn send(self, socket: &UnixStream) -> io::Result<()> {
        let (kind, value) = match self {
            Self::Ready => (0, 0),
            Self::Deadline(time) => (1, u64::try_from(time.as_millis()).map_err(io::Error::other)?),
            Self::Forward(signal) => (2, signal.as_raw().unsigned_abs().into()),
            Self::Exited(code) => (3, code.into()),
            Self::Finish { spares_daemons } => (4, spares_daemons.into()),
            Self::Finished => (5, 0),
        };
        rustix::io::write(socket, &((value << KIND_BITS) | kind).to_le_bytes())?;
        Ok(())
    }

    /// Returns `None` if the other process is gone. Cancel-safe, because a message arrives in one piece.
    pub(super) async fn receive(socket: &mut UnixStream) -> Option<Self> {
        let mut bytes = [0; 8];
        if socket.read(&mut bytes).await.ok()? != bytes.len() {
            return None;
        }
        let value = u64::from_le_bytes(bytes) >> KIND_BITS;
        Some(match bytes[0] {
            0 => Self::Ready,
            1 => Self::Deadline(Duration::from_millis(value)),
            2 => Self::Forward(Signal::from_named_raw(value.try_into().ok()?)?),
            3 => Self::Exited(value.try_into().ok()?),
            4 => Self::Finish {
                spares_daemons: value != 0,
            },
            5 => Self::Finished,
            _ => return None,
        })
    }
}

/// Returns the variable with one word of the command. As arguments, the words would make `pkill -f` hit the watchdog.
pub(super) fn argument_variable(index: usize) -> OsString {
    format!("LOCK_WATCHDOG_ARG{index}").into()
}

pub(super) fn send_file(socket: impl AsFd, file: impl AsFd) -> io::Result<()> {
    let files = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

pub(super) fn receive_file(socket: impl AsFd) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        socket,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::empty(),
    )?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let file = file.ok_or(io::ErrorKind::UnexpectedEof)?;
    fcntl_setfd(&file, FdFlags::CLOEXEC)?;
    Ok(file)
}

/// Returns the time since boot, from the clock that the client library uses for lease deadlines. All processes on a
/// host share this clock.
pub(super) fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock)
        .try_into()
        .expect("the time since boot is positive")
}
