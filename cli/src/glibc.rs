//! Replacements for newer glibc functions that the compiler's static libraries call.
//!
//! Defining them here lets the program run on glibc 2.34 (RHEL 9, Ubuntu 22.04) even if it was
//! built on a newer system. `package/build.sh` rejects a binary that needs a newer glibc.

use std::ffi::{c_int, c_void};

/// Replaces `arc4random(3)` from glibc 2.36, which libstdc++ uses for `std::random_device`.
#[unsafe(no_mangle)]
extern "C" fn arc4random() -> u32 {
    let mut bytes = [0; 4];
    // SAFETY: the call writes four bytes to a four-byte buffer. Such a small request cannot fail
    // once the system has booted.
    unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    u32::from_ne_bytes(bytes)
}

/// `struct dl_find_object` of glibc 2.35 (dlfcn.h) on x86-64.
#[repr(C)]
struct DlFindObject {
    flags: u64,
    start: *mut c_void,
    end: *mut c_void,
    link_map: *mut c_void,
    eh_frame: *mut c_void,
    reserved: [u64; 7],
}

/// Replaces `_dl_find_object(3)` from glibc 2.35, which libgcc uses to find the unwind table for
/// the code at `pc`. Returns 0, or -1 if no object is loaded at that address.
#[unsafe(no_mangle)]
unsafe extern "C" fn _dl_find_object(pc: *mut c_void, result: *mut DlFindObject) -> c_int {
    let mut search = (pc.addr(), None);
    // SAFETY: only the callback accesses `search` during the call, through this pointer.
    unsafe { libc::dl_iterate_phdr(Some(check_object), (&raw mut search).cast()) };
    let Some(object) = search.1 else { return -1 };
    // SAFETY: the caller guarantees that `result` is valid for writing this structure.
    unsafe { result.write(object) };
    0
}

/// The `dl_iterate_phdr` callback. If this object contains the address, records the object and
/// returns nonzero to stop the search.
unsafe extern "C" fn check_object(info: *mut libc::dl_phdr_info, _size: usize, search: *mut c_void) -> c_int {
    // SAFETY: the C library passes a valid `info` and the pointer from `_dl_find_object`.
    let (info, search) = unsafe { (&*info, &mut *search.cast::<(usize, Option<DlFindObject>)>()) };
    // SAFETY: `dlpi_phdr` points to `dlpi_phnum` headers for as long as the object is loaded.
    let headers = unsafe { std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into()) };
    let start = |h: &libc::Elf64_Phdr| (info.dlpi_addr + h.p_vaddr) as usize;
    let has_pc = |h: &&libc::Elf64_Phdr| {
        h.p_type == libc::PT_LOAD && (start(h)..start(h) + h.p_memsz as usize).contains(&search.0)
    };
    let Some(code) = headers.iter().find(has_pc) else { return 0 };
    let at = std::ptr::with_exposed_provenance_mut;
    let table = headers.iter().find(|h| h.p_type == libc::PT_GNU_EH_FRAME);
    search.1 = Some(DlFindObject {
        flags: 0,
        start: at(start(code)),
        end: at(start(code) + code.p_memsz as usize),
        link_map: std::ptr::null_mut(),
        eh_frame: table.map_or(std::ptr::null_mut(), |h| at(start(h))),
        reserved: [0; 7],
    });
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_unwind_with_the_replacement_dl_find_object() {
        let caught = std::panic::catch_unwind(|| {
            let _dropped_on_the_way = String::from("freed");
            panic!("on purpose");
        });
        assert!(caught.is_err());
        let mut object = std::mem::MaybeUninit::<DlFindObject>::uninit();
        // SAFETY: `object` is valid for writing the result.
        let mut find = |pc| unsafe { _dl_find_object(pc, object.as_mut_ptr()) };
        assert_eq!(find(std::ptr::null_mut()), -1);
        assert_eq!(find((arc4random as extern "C" fn() -> u32) as *mut c_void), 0);
        // SAFETY: the successful call above initialised `object`.
        assert!(!unsafe { object.assume_init() }.eh_frame.is_null());
    }

    #[test]
    fn random_numbers_differ() {
        assert!((0..4).any(|_| arc4random() != arc4random()));
    }
}
