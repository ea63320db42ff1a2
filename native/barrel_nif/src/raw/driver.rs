//! The driver interface of ERTS (`erl_driver.h`, version 3.3), as safe types for a [`Driver`].
//!
//! The library adds the driver itself instead of using `erl_ddll`. So its file may have any name,
//! and the driver is available before the file server starts.

use std::collections::BTreeSet;
use std::ffi::{CStr, c_char, c_int, c_uint, c_ulong, c_void};
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use barrel_quic::stream::frame::{COPY_BELOW, Outbox};
use barrel_quic::util::panics::catch_panic;
use bytes::Bytes;
use nix::libc::{RTLD_DEFAULT, dlsym};
use parking_lot::Mutex;

use crate::timing;

const NAME: &CStr = c"barrel_p2p";

/// `ERL_DRV_READ | ERL_DRV_USE`.
const READ_AND_USE: c_int = 1 | 4;

/// `ERL_DRV_FLAG_USE_PORT_LOCKING | ERL_DRV_FLAG_SOFT_BUSY`.
const FLAGS: c_int = 1 | 2;

/// `ERL_DRV_ERROR_BADARG`.
const BADARG: isize = -3;

/// Tags of the driver term format.
const ATOM: usize = 2;
const TUPLE: usize = 7;
const UINT: usize = 13;

type Pointer = *mut c_void;

macro_rules! erts_functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        struct Functions {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Functions {
            fn find() -> Option<Self> {
                // SAFETY: each name ends with a zero byte, and has this signature in erl_driver.h.
                // A missing symbol is a null pointer, which is `None`.
                unsafe {
                    Some(Self {
                        $($name: std::mem::transmute::<Pointer, Option<unsafe extern "C" fn($($argument),*) $(-> $result)?>>(
                            dlsym(RTLD_DEFAULT, concat!(stringify!($name), "\0").as_ptr().cast()),
                        )?,)*
                    })
                }
            }
        }
    };
}

erts_functions! {
    add_driver_entry(Pointer);
    driver_alloc(usize) -> *mut u8;
    driver_alloc_binary(usize) -> *mut RawBinary;
    driver_binary_inc_refc(*mut RawBinary) -> isize;
    driver_connected(Pointer) -> usize;
    driver_failure_atom(Pointer, *const c_char) -> c_int;
    driver_free_binary(*mut RawBinary);
    driver_mk_atom(*const c_char) -> usize;
    driver_mk_port(Pointer) -> usize;
    driver_output(Pointer, *const u8, usize) -> c_int;
    driver_output_binary(Pointer, *const u8, usize, *mut RawBinary, usize, usize) -> c_int;
    driver_select(Pointer, isize, c_int, c_int) -> c_int;
    driver_set_timer(Pointer, c_ulong) -> c_int;
    erl_drv_consume_timeslice(Pointer, c_int) -> c_int;
    erl_drv_send_term(usize, usize, *const usize, c_int) -> c_int;
    set_busy_port(Pointer, c_int);
}

static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

/// Guards the descriptors that ERTS has for polling. Held while one of them is closed.
static SELECTED: Mutex<BTreeSet<RawFd>> = Mutex::new(BTreeSet::new());

/// Calls `visit` for each descriptor that a port polls, unless the lock is held until `deadline`.
pub(crate) fn for_each_selected(deadline: Instant, visit: impl FnMut(RawFd)) {
    if let Some(selected) = SELECTED.try_lock_until(deadline) {
        selected.iter().copied().for_each(visit);
    }
}

fn erts() -> &'static Functions {
    FUNCTIONS.get().expect("set before the driver is added")
}

/// The state of a port that has a channel, with the callbacks that ERTS runs for it.
pub(crate) trait Driver: Send + Sized + 'static {
    /// Handles a command to a port without a channel. `None` refuses that command.
    fn attach(port: &Port, command: u32, data: &[u8]) -> Option<Self>;
    /// Returns the reply, or `None` for an unknown command.
    fn handle_command(&mut self, port: &Port, command: u32, data: &[u8]) -> Option<Vec<u8>>;
    fn handle_output(&mut self, port: &Port, packet: &Packet);
    fn handle_task(&mut self, port: &Port);
    fn handle_input(&mut self, port: &Port);
    fn stop(self, port: &Port);
    /// Runs when the VM crashes, before it writes its dump.
    fn emergency_close();
}

/// `ErlDrvEntry`. The `usize` fields are placeholders for unused callbacks and fields.
#[repr(C)]
struct Entry<D> {
    init: usize,
    start: unsafe extern "C" fn(Pointer, *const c_char) -> Pointer,
    stop: unsafe extern "C" fn(*const Instance<D>),
    output: usize,
    ready_input: unsafe extern "C" fn(*const Instance<D>, isize),
    ready_output: usize,
    name: *const c_char,
    finish_and_handle: [usize; 2],
    control: unsafe extern "C" fn(
        *const Instance<D>,
        c_uint,
        Pointer,
        usize,
        *mut *mut u8,
        usize,
    ) -> isize,
    timeout: unsafe extern "C" fn(*const Instance<D>),
    outputv: unsafe extern "C" fn(*const Instance<D>, *const Packet),
    async_flush_call_event: [usize; 4],
    extended_marker: c_uint,
    version: [c_int; 2],
    flags: c_int,
    handle2_and_process_exit: [usize; 2],
    stop_select: unsafe extern "C" fn(isize, Pointer),
    emergency_close: extern "C" fn(*const Instance<D>),
}

/// Adds the driver to the VM, once. Does nothing in a VM that lacks one of the functions.
pub(crate) fn install<D: Driver>() {
    if Functions::find().is_none_or(|found| FUNCTIONS.set(found).is_err()) {
        return;
    }
    let entry = Box::new(Entry::<D> {
        init: 0,
        start: start::<D>,
        stop,
        output: 0,
        ready_input,
        ready_output: 0,
        name: NAME.as_ptr(),
        finish_and_handle: [0; 2],
        control,
        timeout,
        outputv,
        async_flush_call_event: [0; 4],
        extended_marker: 0xfeee_eeed,
        version: [3, 3],
        flags: FLAGS,
        handle2_and_process_exit: [0; 2],
        stop_select,
        emergency_close,
    });
    // SAFETY: the entry is never freed, and the library is never unmapped.
    unsafe { (erts().add_driver_entry)(Box::into_raw(entry).cast()) }
}

/// The data of one port.
struct Instance<D> {
    port: usize,
    /// `None` for a port without a channel. ERTS runs one callback at a time, so the lock is contended
    /// only if a call into ERTS stops the port.
    controller: Mutex<Option<D>>,
}

/// Runs a callback. A panic in it ends the port.
///
/// # Safety
/// `instance` is the data that ERTS has passed to the running callback.
unsafe fn dispatch<D, T>(
    instance: *const Instance<D>,
    callback: impl FnOnce(&mut D, &Port) -> T,
) -> Option<T> {
    // SAFETY: the same contract.
    unsafe { with_slot(instance, |slot, port| Some(callback(slot.as_mut()?, port))) }
}

/// Like [`dispatch`], but also for a port without a channel.
///
/// # Safety
/// See [`dispatch`].
unsafe fn with_slot<D, T>(
    instance: *const Instance<D>,
    callback: impl FnOnce(&mut Option<D>, &Port) -> Option<T>,
) -> Option<T> {
    // SAFETY: `start` made it from an `Arc` that lives until `stop`, which may run within this call.
    let instance = unsafe {
        Arc::increment_strong_count(instance);
        Arc::from_raw(instance)
    };
    let port = Port(instance.port as Pointer);
    let mut slot = instance.controller.try_lock()?;
    let result = timing::measure(|| catch_panic("port", || callback(&mut slot, &port)));
    drop(slot);
    if result.is_err() {
        // SAFETY: the port is locked during its callback.
        unsafe { (erts().driver_failure_atom)(port.0, c"connection_closed".as_ptr()) };
    }
    result.ok()?
}

unsafe extern "C" fn start<D: Driver>(port: Pointer, command: *const c_char) -> Pointer {
    // SAFETY: ERTS passes the command of `open_port/2` as a C string.
    let command = unsafe { CStr::from_ptr(command) };
    // The command is also the name of the port, so the arguments come with `ATTACH`.
    if command != NAME {
        return BADARG as Pointer;
    }
    let instance = Instance::<D> {
        port: port as usize,
        controller: Mutex::new(None),
    };
    Arc::into_raw(Arc::new(instance)) as Pointer
}

unsafe extern "C" fn stop<D: Driver>(instance: *const Instance<D>) {
    // SAFETY: this is the last callback, so it releases the reference of `start`.
    let instance = unsafe { Arc::from_raw(instance) };
    if let Some(controller) = instance
        .controller
        .try_lock()
        .and_then(|mut slot| slot.take())
    {
        let _ = catch_panic("port", || controller.stop(&Port(instance.port as Pointer)));
    }
}

unsafe extern "C" fn ready_input<D: Driver>(instance: *const Instance<D>, _descriptor: isize) {
    // SAFETY: called by ERTS.
    unsafe { dispatch(instance, D::handle_input) };
}

unsafe extern "C" fn timeout<D: Driver>(instance: *const Instance<D>) {
    // SAFETY: called by ERTS.
    unsafe { dispatch(instance, D::handle_task) };
}

unsafe extern "C" fn outputv<D: Driver>(instance: *const Instance<D>, packet: *const Packet) {
    // SAFETY: called by ERTS, with a vector that is valid during the call.
    unsafe {
        dispatch(instance, |controller, port| {
            controller.handle_output(port, &*packet)
        })
    };
}

unsafe extern "C" fn control<D: Driver>(
    instance: *const Instance<D>,
    command: c_uint,
    data: Pointer,
    len: usize,
    reply: *mut *mut u8,
    capacity: usize,
) -> isize {
    let data = match len {
        0 => &[],
        // SAFETY: ERTS passes `len` bytes that are valid during the call.
        _ => unsafe { std::slice::from_raw_parts(data.cast::<u8>(), len) },
    };
    let handle = |slot: &mut Option<D>, port: &Port| match slot {
        Some(controller) => controller.handle_command(port, command, data),
        None => {
            *slot = Some(D::attach(port, command, data)?);
            Some(Vec::new())
        }
    };
    // SAFETY: called by ERTS.
    let Some(answer) = (unsafe { with_slot(instance, handle) }) else {
        return -1;
    };
    // SAFETY: ERTS provides `capacity` bytes at `*reply`, and frees a buffer that replaces them.
    unsafe {
        if answer.len() > capacity {
            let Some(larger) = NonNull::new((erts().driver_alloc)(answer.len())) else {
                return -1;
            };
            *reply = larger.as_ptr();
        }
        (*reply).copy_from_nonoverlapping(answer.as_ptr(), answer.len());
    }
    answer.len() as isize
}

unsafe extern "C" fn stop_select(descriptor: isize, _reserved: Pointer) {
    let mut selected = SELECTED.lock();
    selected.remove(&(descriptor as RawFd));
    // SAFETY: `Port::select` gave up this descriptor, and ERTS returns it once.
    drop(unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) });
}

extern "C" fn emergency_close<D: Driver>(_instance: *const Instance<D>) {
    // A panic must not cross into C.
    let _ = std::panic::catch_unwind(D::emergency_close);
}

/// A port, during one of its callbacks. ERTS holds its lock then, which all calls below require.
pub(crate) struct Port(Pointer);

/// A local process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process(usize);

/// A descriptor that ERTS polls for a port.
pub(crate) struct Selected(RawFd);

impl Port {
    pub(crate) fn owner(&self) -> Process {
        // SAFETY: see the type.
        Process(unsafe { (erts().driver_connected)(self.0) })
    }

    /// Schedules [`Driver::handle_task`] after the port's pending tasks.
    pub(crate) fn schedule_task(&self) {
        // SAFETY: see the type.
        unsafe { (erts().driver_set_timer)(self.0, 0) };
    }

    /// Lets processes run before the next task of this port.
    pub(crate) fn consume_timeslice(&self) {
        // SAFETY: see the type.
        unsafe { (erts().erl_drv_consume_timeslice)(self.0, 100) };
    }

    /// ERTS keeps the packets for a busy port in its own queue.
    pub(crate) fn set_busy(&self, busy: bool) {
        // SAFETY: see the type.
        unsafe { (erts().set_busy_port)(self.0, busy.into()) };
    }

    /// Makes ERTS call [`Driver::handle_input`] while the descriptor is readable.
    pub(crate) fn select(&self, descriptor: OwnedFd) -> Option<Selected> {
        let raw = descriptor.into_raw_fd();
        SELECTED.lock().insert(raw);
        // SAFETY: see the type. The descriptor stays open until `stop_select`.
        unsafe {
            if (erts().driver_select)(self.0, raw as isize, READ_AND_USE, 1) == 0 {
                return Some(Selected(raw));
            }
            stop_select(raw as isize, std::ptr::null_mut());
        }
        None
    }

    /// Stops polling. ERTS then closes the descriptor through `stop_select`.
    pub(crate) fn deselect(&self, Selected(raw): Selected) {
        // SAFETY: see the type.
        unsafe { (erts().driver_select)(self.0, raw as isize, READ_AND_USE, 0) };
    }

    /// Hands a distribution packet to ERTS, which copies it.
    pub(crate) fn deliver(&self, packet: &[u8]) {
        // SAFETY: see the type. ERTS only reads the bytes, during the call.
        unsafe { (erts().driver_output)(self.0, packet.as_ptr(), packet.len()) };
    }

    /// Hands a distribution packet to ERTS by reference.
    pub(crate) fn deliver_binary(&self, packet: NewBinary) {
        let (binary, len) = (packet.binary.0.as_ptr(), packet.filled);
        // SAFETY: see the type. These bytes are initialised, and ERTS takes its own reference.
        unsafe { (erts().driver_output_binary)(self.0, std::ptr::null(), 0, binary, 0, len) };
    }

    /// Sends `{Tag, A, B}`, or without numbers the atom alone.
    pub(crate) fn send(&self, to: Process, tag: &'static CStr, numbers: Option<(u32, u32)>) {
        let (a, b) = numbers.unwrap_or_default();
        // SAFETY: see the type. Both the first two words and all eight describe one term.
        unsafe {
            let tag = (erts().driver_mk_atom)(tag.as_ptr());
            let term = [ATOM, tag, UINT, a as usize, UINT, b as usize, TUPLE, 3];
            let len = if numbers.is_some() { 8 } else { 2 };
            (erts().erl_drv_send_term)((erts().driver_mk_port)(self.0), to.0, term.as_ptr(), len);
        }
    }
}

/// `ErlIOVec`: one packet from ERTS.
#[repr(C)]
pub(crate) struct Packet {
    count: c_int,
    size: usize,
    parts: *const Part,
    binaries: *const *mut RawBinary,
}

/// `SysIOVec`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Part {
    data: *const u8,
    len: usize,
}

impl Packet {
    pub(crate) fn len(&self) -> usize {
        self.size
    }

    /// Small parts are copied, and large ones kept by reference.
    pub(crate) fn append_to(&self, outbox: &mut Outbox) {
        outbox.start(self.size);
        for index in 0..self.count as usize {
            // SAFETY: both arrays have `count` entries. A part lies within its binary, if it has one.
            unsafe {
                let part = *self.parts.add(index);
                match NonNull::new(*self.binaries.add(index)) {
                    _ if part.len == 0 => {}
                    Some(binary) if part.len >= COPY_BELOW => {
                        (erts().driver_binary_inc_refc)(binary.as_ptr());
                        let _binary = Reference(binary);
                        outbox.refer(Bytes::from_owner(SharedPart { part, _binary }));
                    }
                    _ => outbox.copy(std::slice::from_raw_parts(part.data, part.len)),
                }
            }
        }
    }
}

/// `ErlDrvBinary`; the bytes follow it.
#[repr(C)]
struct RawBinary {
    size: isize,
}

/// One counted reference to a binary.
struct Reference(NonNull<RawBinary>);

// SAFETY: the count is atomic, and any thread may free a driver binary.
unsafe impl Send for Reference {}

impl Drop for Reference {
    fn drop(&mut self) {
        // SAFETY: this value owns one reference.
        unsafe { (erts().driver_free_binary)(self.0.as_ptr()) }
    }
}

struct SharedPart {
    part: Part,
    _binary: Reference,
}

// SAFETY: the bytes do not change, and live as long as the reference.
unsafe impl Send for SharedPart {}

impl AsRef<[u8]> for SharedPart {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: as above.
        unsafe { std::slice::from_raw_parts(self.part.data, self.part.len) }
    }
}

/// A binary that is being filled.
pub(crate) struct NewBinary {
    binary: Reference,
    size: usize,
    filled: usize,
}

impl NewBinary {
    /// `None` if the VM has no memory for it.
    pub(crate) fn allocate(size: usize) -> Option<Self> {
        // SAFETY: the function has no preconditions.
        let binary = Reference(NonNull::new(unsafe { (erts().driver_alloc_binary)(size) })?);
        Some(Self {
            binary,
            size,
            filled: 0,
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.size
    }

    pub(crate) fn missing(&self) -> usize {
        self.size - self.filled
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= self.missing());
        // SAFETY: the range is within the binary, which is not shared yet.
        unsafe {
            let end = self.binary.0.as_ptr().add(1).cast::<u8>().add(self.filled);
            end.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
        self.filled += bytes.len();
    }
}
