// Updates the DOM in place. Unchanged nodes are left alone, which preserves focus and selection.

import { formatTime } from "./format.js";

export const byId = (id) => document.getElementById(id);

export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

// setCommand gives each word an element, because a browser would otherwise break a line after the hyphens of a flag.
function setCommand(node, command) {
  const isCurrent = node.textContent === command && node.childElementCount > 0;
  if (isCurrent) return;

  const parts = command.split(/( )/).map((part) => {
    if (part === " ") return part;

    const word = document.createElement("span");
    word.textContent = part;
    return word;
  });

  node.replaceChildren(...parts);
}

// fill copies each field into the descendants that name it, such as <p data-field="note">.
export function fill(node, fields) {
  if (fields.level) {
    node.dataset.level = fields.level;
    node.querySelector("use").setAttribute("href", "#" + fields.level);
  }
  if (fields.command) {
    node.querySelector("button").ariaLabel = "Copy " + fields.command;
  }

  for (const element of node.querySelectorAll("[data-field]")) {
    const value = fields[element.dataset.field] ?? "";
    if (element.hasAttribute("title")) element.title = value;

    if (element.tagName === "TIME") {
      element.dateTime = value;
      setText(element, value ? formatTime(value) : "");
    } else if (element.dataset.field === "command") {
      setCommand(element, value);
    } else {
      setText(element, value);
    }
  }
}

// fillList gives node one copy of a template per item, reusing existing rows.
export function fillList(node, templateId, items) {
  while (node.childElementCount > items.length) {
    node.lastElementChild.remove();
  }
  while (node.childElementCount < items.length) {
    node.append(byId(templateId).content.firstElementChild.cloneNode(true));
  }

  items.forEach((item, i) => fill(node.children[i], item));
}
