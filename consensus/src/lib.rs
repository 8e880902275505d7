//! Consensus as a state machine, without a clock, disk, network or thread.
//!
//! Ticks and the seed of the election timeouts are inputs, so the same inputs always give the same outputs. The driver
//! handles [`raft::Ready`]: it writes to disk, sends messages and applies entries, in that order.

#![forbid(unsafe_code)]

pub mod message;
pub mod raft;

/// Return the CRC32C (Castagnoli) checksum of bytes. It protects snapshots in transit, and records on disk.
pub fn checksum(data: &[u8]) -> u32 {
    crc32c::crc32c(data)
}

#[cfg(test)]
mod tests {
    use super::checksum;

    #[test]
    fn checksum_has_the_value_that_rfc_3720_gives() {
        assert_eq!(checksum(&[0; 32]), 0x8a91_36aa);
        assert_eq!(checksum(&[0xff; 32]), 0x62a8_ab43);
        assert_eq!(checksum(b"123456789"), 0xe306_9283);
    }
}
