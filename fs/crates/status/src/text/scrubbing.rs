//! The output of `scrub`: the progress and the findings of the scrub, which reads all data to find damage.

use std::fmt::Write as _;

use bramble_base::human::{human_bytes, human_time};
use bramble_chunk::ScrubPass;

use crate::document::Status;

impl Status {
    #[must_use]
    pub fn scrub_text(&self) -> String {
        let scrub = &self.chunks.scrub;
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = if scrub.is_under_way() {
            // The scrub counts bytes before compression.
            let decoded_bytes = self.chunks.live_bytes.saturating_add(self.chunks.saved_bytes);
            let percent = scrub.pass.read_bytes.saturating_mul(100) / decoded_bytes.max(1);
            writeln!(
                text,
                "running   {} % done; {}",
                percent.min(100),
                findings(&scrub.pass)
            )
        } else {
            writeln!(text, "running   no; `bramble scrub --now` starts one")
        };

        let _ = match &scrub.last {
            Some(last) if scrub.is_under_way() => writeln!(text, "last one  {}", findings(last)),
            Some(last) => {
                let ago = human_time(scrub.waited_s);
                writeln!(text, "last one  {}, ended {ago} ago", findings(last))
            }
            None => writeln!(text, "last one  unknown"),
        };

        let _ = match self.metadata.read_s_ago {
            Some(ago) => writeln!(text, "metadata  last read {} ago", human_time(ago)),
            None => writeln!(text, "metadata  not read since the daemon started"),
        };
        text
    }
}

fn findings(pass: &ScrubPass) -> String {
    format!(
        "{} chunks ({}) read in {}, {} damaged, {} of them repaired",
        pass.read,
        human_bytes(pass.read_bytes),
        human_time(pass.seconds),
        pass.bad,
        pass.repaired
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_chunk::ScrubProgress;

    #[test]
    fn says_how_far_it_is_and_warns_of_damage() {
        let mut status = Status::default();
        assert!(status.scrub_text().contains("last one  unknown"));
        assert_eq!(status.scrub_problem(), None);
        let clean = ScrubPass {
            read: 200,
            read_bytes: 50 << 20,
            seconds: 7300,
            ..ScrubPass::default()
        };
        status.chunks.live_bytes = 200 << 20;
        status.metadata.read_s_ago = Some(600);
        status.chunks.scrub = ScrubProgress {
            begun: true,
            pass: clean,
            last: Some(ScrubPass { bad: 3, ..clean }),
            ..ScrubProgress::default()
        };
        let text = status.scrub_text();
        for line in [
            "running   25 % done; 200 chunks (50 MiB) read in 2 hours, 0 damaged",
            "last one  200 chunks (50 MiB) read in 2 hours, 3 damaged",
            "metadata  last read 10 minutes ago",
        ] {
            assert!(text.contains(line), "{text}");
        }
        assert!(
            status
                .to_text()
                .contains("WARNING   reading all chunks has found 3 damaged")
        );
        status.chunks.scrub = ScrubProgress {
            last: Some(clean),
            ..ScrubProgress::default()
        };
        assert_eq!(status.scrub_problem(), None);
    }
}
