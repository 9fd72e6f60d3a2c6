use std::time::Duration;

use super::*;

/// Invalidates all queued inodes, and returns them.
fn deliver(queue: &Invalidations) -> Vec<Ino> {
    let mut inodes = Vec::new();
    while !queue.lock().pending.is_empty() {
        let ino = queue.next().unwrap().0;
        queue.delivered(ino);
        inodes.push(ino);
    }
    inodes.sort_unstable();
    inodes
}

#[test]
fn only_what_is_cached_is_invalidated_and_only_once() {
    let queue = Invalidations::new(10);
    queue.attach();
    queue.push(1);
    queue.mark_cached(2);
    queue.push(2);
    queue.push(2);
    assert_eq!(deliver(&queue), [2]);
    queue.mark_cached(2);
    queue.mark_cached(3);
    queue.push_all();
    assert_eq!(deliver(&queue), [2, 3]);
    queue.detach();
    assert_eq!(queue.next(), None);
}

#[test]
fn memory_stays_bounded() {
    let queue = Invalidations::new(3);
    queue.attach();
    for ino in 1..=4 {
        queue.mark_cached(ino);
    }
    assert_eq!(deliver(&queue), [1, 2, 3]);
    queue.push(4);
    assert_eq!(deliver(&queue), [4]);
}

#[tokio::test(start_paused = true)]
async fn a_locked_page_holds_up_its_own_file_alone() {
    let queue = std::sync::Arc::new(Invalidations::new(3));
    queue.attach();
    queue.wait_delivered(1).await;
    for ino in [1, 2] {
        queue.mark_cached(ino);
        queue.push(ino);
    }
    // One thread is stuck with the first inode. Another one takes the second.
    let hangs = queue.next().unwrap().0;
    let other = queue.next().unwrap().0;
    queue.delivered(other);
    let settled = tokio::time::timeout(Duration::from_secs(1), queue.wait_delivered(other)).await;
    assert!(settled.is_ok());
    let waiting = tokio::spawn({
        let queue = queue.clone();
        async move { queue.wait_delivered(hangs).await }
    });
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(!waiting.is_finished() && queue.is_cached(hangs));
    queue.delivered(hangs);
    waiting.await.unwrap();
    assert!(!queue.is_cached(hangs));
}

#[test]
fn writes_drop_their_ranges_until_the_file_seems_unread() {
    let queue = Invalidations::new(3);
    queue.attach();
    queue.mark_cached(1);
    queue.push_range(1, 30..40);
    queue.push_range(1, 10..20);
    assert_eq!(queue.next(), Some((1, 10..40)));
    queue.delivered(1);
    assert!(queue.is_cached(1));
    (0..UNREAD_RANGES_MAX).for_each(|_| queue.push_range(1, 0..1));
    assert_eq!(queue.next(), Some((1, WHOLE_FILE)));
    queue.delivered(1);
    assert!(!queue.is_cached(1));
}
