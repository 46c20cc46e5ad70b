// What the handlers of `set_color` do. With `window.hangs`, a handler never returns.
window.colors = [];

export async function paint(color) {
  window.colors.push(color);
  if (window.hangs) await new Promise(() => {});
}
