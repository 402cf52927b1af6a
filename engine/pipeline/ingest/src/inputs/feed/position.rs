//! A position in a stream, which orders its numbers across wrap-arounds and resets.

/// The low 48 bits are the sequence number, extended to count wrap-arounds. The high bits are the session number. Zero
/// means that no position is set.
pub(super) type Position = u64;
const SESSION_SHIFT: u32 = 48;
/// The low bits of a session number count the jumps that were not taken for real resets, and so have changed no ids.
const JUMP_MASK: u16 = 0xf;
const GENERATIONS: u64 = 1 << 12;
const GENERATION_SECONDS: u64 = 10;
const AHEAD_MAX: u64 = 64;

pub(super) const fn session(position: Position) -> u16 {
    (position >> SESSION_SHIFT) as u16
}

/// Returns a number that changes with each real reset, and is 0 before the first.
pub(super) const fn generation(position: Position) -> u16 {
    session(position) / (JUMP_MASK + 1)
}

pub(super) const fn offset(position: Position) -> u64 {
    position & ((1 << SESSION_SHIFT) - 1)
}

/// Returns the position that has the same id in the first session of its generation.
pub(super) const fn without_jumps(position: Position) -> Position {
    position & !((JUMP_MASK as u64) << SESSION_SHIFT)
}

/// Returns whether a stream that is at `position` may have recently been in the generation of the session `next`.
pub(super) fn may_repeat(next: u64, position: Position) -> bool {
    let [next, own] = [next, position].map(|it| u64::from(generation(it)));
    next == 0 || own != 0 && (own + GENERATIONS - next) % GENERATIONS <= AHEAD_MAX
}

/// Returns the session that follows a jump after `position`. Like the next two functions, it sets only the session
/// number. A sequence number must be added to make a valid position.
pub(super) const fn after_jump(position: Position) -> u64 {
    let own = session(position);
    ((own & !JUMP_MASK | own.wrapping_add(1) & JUMP_MASK) as u64) << SESSION_SHIFT
}

/// Returns the session that follows a real reset after `position`.
pub(super) const fn next_generation(position: Position) -> u64 {
    ((session(position) | JUMP_MASK).wrapping_add(1) as u64) << SESSION_SHIFT
}

/// The same, but numbered by the time of the reset. Cluster nodes that see it then agree, even if one has missed others.
pub(super) fn generation_at(position: Position, unix_seconds: u64) -> u64 {
    let [own, by_time] = [generation(position).into(), unix_seconds / GENERATION_SECONDS % GENERATIONS];
    // Resets in quick succession run ahead of the time.
    let is_taken = own != 0 && (own + GENERATIONS - by_time) % GENERATIONS < AHEAD_MAX;
    let next = if is_taken { (own + 1) % GENERATIONS } else { by_time };
    (next.max(1) * u64::from(JUMP_MASK + 1)) << SESSION_SHIFT
}
