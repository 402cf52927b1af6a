// Adds a list of completions to a text input.

import { element } from './dom.js';

const CHOICES_MAX = 12;

/**
 * Returns the list, to be placed after the input. It opens on typing, on a click, and with the arrow keys.
 * @param {HTMLInputElement} input
 * @param {(before: string) => Promise<import('./suggestions.js').Suggestion>} suggest Receives the text before the caret.
 */
export function completions(input, suggest) {
  const list = element('ul', { id: `${input.id}-choices`, class: 'choices', role: 'listbox', hidden: true });
  let [selected, requestCount] = [-1, 0];

  /** @param {number} index */
  function select(index) {
    selected = index;
    [...list.children].forEach((item, at) => item.ariaSelected = String(at === index));
    input.setAttribute('aria-activedescendant', list.children[index]?.id ?? '');
  }

  /** @param {HTMLElement[]} items */
  function show(items) {
    requestCount += 1;
    list.replaceChildren(...items);
    [list.hidden, input.ariaExpanded] = [items.length === 0, String(items.length > 0)];
    select(-1);
  }

  async function open() {
    const [request, caret] = [requestCount += 1, input.selectionStart ?? input.value.length];
    const { start, choices } = await suggest(input.value.slice(0, caret));
    if (request !== requestCount || document.activeElement !== input) return;
    show(choices.slice(0, CHOICES_MAX).map(({ text, detail = '' }, index) => {
      const onclick = () => {
        input.setRangeText(text, start, caret + (/^[\w./:+#-]*"?/.exec(input.value.slice(caret))?.[0].length ?? 0), 'end');
        input.dispatchEvent(new Event('change'));
        show([]);
      };
      return element('li', { id: `${list.id}-${index}`, role: 'option', onclick }, element('bdi', {}, text), element('span', { class: 'quiet' }, detail));
    }));
  }

  Object.assign(input, { role: 'combobox', ariaAutoComplete: 'list', ariaExpanded: 'false' });
  input.setAttribute('aria-controls', list.id);
  input.addEventListener('input', () => {
    select(-1);
    open();
  });
  input.addEventListener('click', open);
  input.addEventListener('blur', () => show([]));
  // The input keeps the focus during a click on a choice.
  list.addEventListener('mousedown', (event) => event.preventDefault());
  input.addEventListener('keydown', (event) => {
    const [chosen, count] = [list.children[selected], list.children.length];
    if (event.key.match(/^Arrow(Down|Up)$/) && list.hidden) open();
    else if (event.key === 'ArrowDown') select((selected + 1) % count);
    else if (event.key === 'ArrowUp') select((selected < 1 ? count : selected) - 1);
    else if (event.key === 'Escape') show([]);
    else if (['Enter', 'Tab'].includes(event.key) && chosen instanceof HTMLElement) chosen.click();
    else return;
    event.preventDefault();
  });
  return list;
}
