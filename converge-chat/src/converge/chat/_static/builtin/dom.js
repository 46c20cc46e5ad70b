// Makes and updates nodes. A string always becomes a text node, so nothing that anybody writes can become HTML.

export const find = selector => document.querySelector(selector);

export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

/** Return a button that ignores the second half of a double click, which was meant for whatever stood there before. */
export function button(className, label, onClick) {
  const node = element("button", className, label);
  node.type = "button";
  node.onclick = event => {
    if (event.detail < 2) onClick(node);
  };
  return node;
}

/** Give `parent` children that equal `wanted`. Nodes that can stay do, with their focus, selection and handlers. */
export function updateChildren(parent, wanted) {
  const present = [...parent.childNodes];
  for (const [index, node] of wanted.entries()) {
    if (present[index]) update(present[index], node);
    else parent.append(node);
  }
  for (const node of present.slice(wanted.length)) node.remove();
}

function update(present, wanted) {
  if (present.isEqualNode(wanted)) return;
  const areTexts = present instanceof Text && wanted instanceof Text;
  if (areTexts && wanted.data.startsWith(present.data)) present.appendData(wanted.data.slice(present.length));
  else if (present.cloneNode().isEqualNode(wanted.cloneNode())) updateChildren(present, [...wanted.childNodes]);
  else present.replaceWith(wanted);
}
