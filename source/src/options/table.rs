//! The names and the help of all mount options.

/// One mount option.
#[derive(Debug, Clone, Copy)]
pub struct MountOption {
    /// The name, as in `-o name=value` or `-o name`.
    pub name: &'static str,
    /// The placeholder for the value in help text. Empty for a flag.
    pub value: &'static str,
    /// One line of help. It is empty for an option that only tests use, which `--help` omits.
    pub help: &'static str,
    /// Whether the option can be changed on a running mount.
    pub(super) live: bool,
}

const fn o(name: &'static str, value: &'static str, help: &'static str) -> MountOption {
    MountOption { name, value, help, live: false }
}

const fn live(name: &'static str, value: &'static str, help: &'static str) -> MountOption {
    MountOption { name, value, help, live: true }
}

/// All mount options, except for the source options in [`efc_common::source::OPTIONS`].
pub const OPTIONS: &[MountOption] = &[
    o("ro", "", "read-only (default): writes fail with EROFS and the source is never changed"),
    o("rw", "", "read-write: changes are written to the source"),
    o("writable", "", "same as rw; use it with mount(8), which passes rw by default"),
    o(
        "consistency",
        "strict[=SECONDS]|cto[=SECONDS]|ttl=SECONDS|immutable",
        "how long names and attributes are cached. By default, changes by other mounts in the cluster appear \
         immediately, and changes that bypass EFC after 60 seconds. strict: the same after SECONDS, but even a \
         read-only mount waits while the masters are away. ttl: all changes appear after SECONDS. cto (close-to-open): like ttl, but each open asks the source. \
         immutable: cache forever",
    ),
    o("acregmin", "SECONDS", "NFS: how long a file or directory is cached if it has just changed (3)"),
    o("acregmax", "SECONDS", "how long anything is cached at most, instead of the SECONDS of consistency"),
    o(
        "soft",
        "",
        "NFS: fail after retrans + 1 times timeo (180s) instead of waiting for the server; most other options of \
         nfs(5) work too",
    ),
    o("sync", "", "NFS and local directories: make every write durable before it returns"),
    o("async", "", "NFS: collect writes until close or fsync, or for a second (default)"),
    o("acl", "", "enforce the origin's POSIX ACLs (default, unless owners or modes are overridden)"),
    o("noacl", "", "ignore ACLs, which saves a request to an NFS server for each file of another user"),
    o("noexec", "", "do not allow programs on the mount to be executed"),
    o("allow_other", "", "allow access by other users (default when root mounts)"),
    o("default_permissions", "", "let the kernel check modes and owners (default)"),
    o("no_default_permissions", "", "do not check modes and owners"),
    o("uid", "UID", "owner of all files (default: from the origin, else the mounting user)"),
    o("gid", "GID", "group of all files (default: from the origin, else the mounting user's group)"),
    o("fs_group", "GID", "group of all files, with the same permissions as the owner (fsGroup in Kubernetes)"),
    o("file_mode", "OCTAL", "permission bits of files (default: the origin's, else 0644)"),
    o("dir_mode", "OCTAL", "permission bits of directories (default: the origin's, else 0755)"),
    o("umask", "OCTAL", "permission bits to clear from every mode (default 000)"),
    o(
        "master",
        "HOST:PORT[;HOST:PORT...]",
        "cluster to join (default: EFC_MASTER, or else an embedded master and worker)",
    ),
    o("pki", "DIR", "certificate to present to masters and workers (see `efc pki`; default: EFC_PKI)"),
    o("insecure", "", "talk to a cluster that has no certificates, without encryption"),
    o("data_dir", "DIR", "state of the embedded cluster (default /var/lib/efc/NAME-HASH, derived from the mountpoint)"),
    live("cache_memory", "SIZE", "memory tier of the embedded worker (default 1GiB, at most 10% of memory)"),
    o("cache_dir", "DIR[:SIZE]", "disk tier of the embedded worker (default: none)"),
    live("cache_size", "SIZE", "quota of cache_dir (default 10GiB)"),
    live(
        "memory",
        "SIZE",
        "memory budget of the mount process (default 1GiB, up to 8GiB on large hosts, at most 10% of memory)",
    ),
    o(
        "writeback",
        "",
        "only fsync waits for the origin, close does not; on NFS, neither do most creates, removals and renames; \
         a host crash loses changes that were not synced",
    ),
    o(
        "write_replicas",
        "N",
        "with writeback on a bucket, close and fsync return once N other hosts have the file on disk; they upload \
         it if this host dies",
    ),
    o(
        "staging",
        "DIR",
        "local directory for data that awaits upload to an object store (default data_dir/staging, else /var/lib/efc/staging)",
    ),
    live(
        "staging_size",
        "SIZE",
        "capacity of the staging directory; when it is full, writers wait for uploads (default 10GiB)",
    ),
    live(
        "readahead",
        "SIZE",
        "maximum read-ahead for a sequential stream (default 128MiB, and up to 1GiB on large hosts; 0 = off)",
    ),
    o(
        "zone",
        "NAME",
        "read data from the workers of this zone (default: /run/efc/node/zone, else the zone of this host's worker)",
    ),
    o("record", "NAME", "store which files and ranges are read, as a trace in the root of the source"),
    o("replay", "NAME", "fetch what this trace has recorded, ahead of the job"),
    o(
        "snapshot",
        "NAME|DIGEST|latest|auto",
        "show a snapshot (see `efc snapshot`), like dataset://DATASET@NAME. auto is the latest, or else a new one",
    ),
    o("index", "URL", "where `efc snapshot create --index` has put the snapshot of a URL"),
    o(
        "passthrough",
        "auto|on|off",
        "let the kernel read large files that never change from this node's cache; auto (default) stops on a mount \
         that opens mostly small files",
    ),
    o("erofs", "", "let the kernel answer for the names and attributes of a snapshot (needs root)"),
    live(
        "read_timeout",
        "DURATION",
        "time after which a read fails with EIO, except on a hard NFS mount (default 150s)",
    ),
    live("log_level", "FILTER", "log filter, overriding --log-level (write a comma as \\,)"),
    o("threads", "N", "threads that handle kernel requests (default: cores, 2 to 16, and more on a large host)"),
    o(
        "subpath",
        "DIR",
        "mount only this directory of the source; such mounts on a host share one process if their source and \
         options match",
    ),
    o(
        "sidecar",
        "SOCKET",
        "let `efc sidecar` serve the mount from inside a pod; it receives the mount through this socket",
    ),
    o("known_as", "PATH", "path that `efc sessions` shows, for a mount that its users see elsewhere"),
    o("label", "NAME=VALUE", "pod, namespace or pv under which the dashboard shows this mount; may be repeated"),
    o("no_failover", "", "run without a supervisor, so the mount fails if its process dies"),
    o("baseline_kernel", "", "decline the FUSE features that Linux 5.10 lacks, to try how older nodes behave"),
    o("fsname", "TEXT", "source that `mount` and `df` show (default: SOURCE)"),
    o("subtype", "NAME", "type that `mount` shows, fuse.NAME; NAME contains `efc` (default efc)"),
    live(
        "secret",
        "REF",
        "credentials: env (default), dir:/path, files:/id:/secret[:/token], process:/command, role[:NAME], \
         oidc, anonymous",
    ),
    live("passwd_file", "FILE", "lines of [BUCKET:]KEY_ID:KEY_SECRET, mode 0600; reread when it changes"),
    // Makes a read fail where it would bypass the workers.
    o("workers_only", "", ""),
];
