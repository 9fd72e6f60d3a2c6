//! The page's answer to "why is it slow?": the sentences and tables of `bramble top` without paths and
//! applications, and charts of the devices' last day.

use bramble_base::human::{human_bytes, human_millis, human_time};

use super::{NODES_SHOWN, StatusPage, volume_title};
use crate::load::{LoadView, human_rate};
use crate::web::chart;

const LOADS_SHOWN: usize = 6;
const WRITERS_SHOWN: usize = 3;

impl StatusPage<'_> {
    pub(super) fn load(&mut self) {
        let load = self.status.public_load();
        let Some((answer, rest)) = load.answer.split_first() else {
            return;
        };
        self.question("Why is it slow?", "bramble top", answer, &rest.join(" "));

        self.html.markup("<div class=columns>");
        self.volume_loads(&load);
        self.device_loads(&load);
        self.html.markup("</div>");
        if load.window_s > 0 {
            self.note(&format!(
                "The tables have rates per second, over the last {}. The charts have a point for each half hour.",
                human_time(load.window_s)
            ));
        }

        self.html.markup("<div class=columns>");
        self.chart(&chart::SYNC_TIME);
        self.chart(&chart::WRITE_RATE);
        self.html.markup("</div>");

        let writers = self
            .status
            .written_bytes_per_day()
            .into_iter()
            .take(WRITERS_SHOWN);
        let writers: Vec<_> = writers
            .map(|(name, bytes)| format!("{} {}", volume_title(&name), human_bytes(bytes)))
            .collect();
        if !writers.is_empty() {
            self.note(&format!("Written in a day: {}.", writers.join(", ")));
        }
        self.html.markup("</div>");
    }

    fn volume_loads(&mut self, load: &LoadView) {
        if load.volumes.is_empty() {
            return;
        }
        self.html
            .markup("<div><table><tr><th>Volume<th>Syncs<th>Written<th>Read<th>Waits");
        for row in load.volumes.iter().take(LOADS_SHOWN) {
            let [written, read] = [row.written_bytes_per_s, row.read_bytes_per_s].map(human_bytes);
            self.html.add(
                "<tr><td><b>{}</b> <small>on {}</small><td>{}<td>{}<td>{}<td>{} %",
                &[
                    &volume_title(&row.volume),
                    &row.node,
                    &human_rate(row.syncs_per_s),
                    &written,
                    &read,
                    &row.wait_percent,
                ],
            );
        }
        self.html.markup("</table>");
        self.more(load.volumes.len(), LOADS_SHOWN, "bramble top");
        self.html.markup("</div>");
    }

    fn device_loads(&mut self, load: &LoadView) {
        let rate = |bytes| format!("{}/s", human_bytes(bytes));
        self.html
            .markup("<div><table><tr><th>Device<th>Sync<th>Busy<th>Bramble writes<th>Others write");
        for device in load.devices.iter().take(NODES_SHOWN) {
            self.html.add(
                "<tr><td><b>{}</b> <small class=trouble>{}</small>",
                &[&device.node, &device.note],
            );
            for cell in [
                device.sync_us.map(human_millis),
                device.busy_percent.map(|percent| format!("{percent} %")),
                device.bramble_bytes_per_s.map(rate),
                device.others_bytes_per_s.map(rate),
            ] {
                self.html.add("<td>{}", &[&cell.as_deref().unwrap_or("–")]);
            }
        }
        self.html.markup("</table></div>");
    }
}
