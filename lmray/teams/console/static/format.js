// Numbers and times as text.

export function count(number, noun) {
  const digits = number.toLocaleString("en-US");
  return noun ? `${digits} ${noun}${number === 1 ? "" : "s"}` : digits;
}

export function bytes(number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, number)) / 10)), value = number / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  if (seconds < 90) return `${Math.max(1, Math.round(seconds))} s`;
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** `seconds` since the epoch, in the browser's time zone. */
export function when(seconds) {
  const style = { dateStyle: "medium", timeStyle: "short" };
  return seconds ? new Date(seconds * 1000).toLocaleString("en-US", style) : "–";
}

export function metric(value) {
  return typeof value === "number" ? value.toPrecision(3) : "–";
}

/** Who made a job, a run or a version: `alice` for `user:alice`. */
export const ownerName = (owner) => owner?.replace(/^user:/, "") ?? "–";

/** A model's name without its owner. */
export function shortName(model) {
  return model.split("/").at(-1);
}
