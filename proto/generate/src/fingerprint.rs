/// The names of the .proto files, without the extension.
pub(crate) const FILES: [&str; 7] = ["control", "csi", "data", "index", "kubelet", "state", "telemetry"];

/// Hashes the .proto files, so that a test can detect outdated generated code. Uses 64-bit FNV-1a
/// (<http://www.isthe.com/chongo/tech/comp/fnv/>).
pub(crate) fn fingerprint(proto: &std::path::Path) -> std::io::Result<String> {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for name in FILES {
        for byte in std::fs::read(proto.join(format!("efc/{name}.proto")))? {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    Ok(format!("{hash:016x}\n"))
}
