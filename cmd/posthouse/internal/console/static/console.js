// Adds live updates, search as you type, local times and the theme switch to pages that also work without it.
// It never turns a string into HTML, which the content security policy would refuse.
'use strict';

const reloadInterval = 2000; // milliseconds
const reloadTimeout = 20000;

// This runs before the body is drawn, so that the wrong theme does not flash.
document.documentElement.dataset.theme = localStorage.getItem('theme') ?? '';

function switchTheme() {
  const root = document.documentElement;
  const system = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
  const next = (root.dataset.theme || system) === 'dark' ? 'light' : 'dark';
  root.dataset.theme = next === system ? '' : next;
  localStorage.setItem('theme', root.dataset.theme);
}

function localizeTimes(root) {
  for (const time of root.querySelectorAll('time')) {
    time.title = time.textContent;
    time.textContent = new Date(time.dateTime).toLocaleString([], {dateStyle: 'medium', timeStyle: 'medium'});
  }
}

// keyOf returns what identifies a node among its siblings. Nodes with equal keys are matched in order.
function keyOf(node) {
  return `${node.nodeName} ${node.getAttribute?.('id') ?? node.getAttribute?.('data-key') ?? ''}`;
}

// patch makes node equal to wanted. It keeps matching descendants, and with them the focus, scroll positions and input.
function patch(node, wanted) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== wanted.nodeValue) node.nodeValue = wanted.nodeValue;
    return;
  }
  if (node.nodeName === 'DETAILS') wanted.toggleAttribute('open', node.open); // the user has chosen that
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const {name, value} of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const unmatched = Map.groupBy(node.childNodes, keyOf);
  const children = [...wanted.childNodes].map(child => {
    const match = unmatched.get(keyOf(child))?.shift();
    if (match) patch(match, child);
    return match ?? child;
  });
  for (const child of [...unmatched.values()].flat()) child.remove();
  children.forEach((child, i) => {
    if (node.childNodes[i] !== child) node.insertBefore(child, node.childNodes[i] ?? null);
  });
}

let paused = false;
let pending; // the running reload
let timer;
let loadedAt = new Date();

function schedule() {
  clearTimeout(timer);
  if (!document.querySelector('[data-live]')) return;
  timer = setTimeout(() => (paused || document.hidden || !getSelection().isCollapsed ? schedule() : reload()), reloadInterval);
}

// reload fetches the page again and patches it. XMLHttpRequest parses the response without running or loading anything.
function reload() {
  clearTimeout(timer);
  pending?.abort();
  const request = (pending = new XMLHttpRequest());
  request.open('GET', location.href);
  request.setRequestHeader('X-Requested-With', 'XMLHttpRequest');
  request.responseType = 'document';
  request.timeout = reloadTimeout;
  request.onerror = request.ontimeout = showOffline;
  request.onload = () => {
    if (request.response?.querySelector('body.login')) return location.reload();
    const wanted = request.response?.getElementById('content');
    if (!wanted) return showOffline();
    const focused = document.activeElement;
    localizeTimes(wanted);
    patch(document.getElementById('content'), wanted);
    if (focused !== document.activeElement) focused.focus({preventScroll: true}); // its row has moved
    document.getElementById('offline').hidden = true;
    document.getElementById('pause').hidden = !document.querySelector('[data-live]');
    loadedAt = new Date();
    schedule();
  };
  request.send();
}

function showOffline() {
  const banner = document.getElementById('offline');
  if (banner.hidden) {
    banner.textContent = `Node ${banner.dataset.node} does not respond. This page shows the state of ` +
      `${loadedAt.toLocaleTimeString()}, and keeps retrying. Every other node serves the console too.`;
    banner.hidden = false;
  }
  schedule();
}

function togglePause(button) {
  paused = !paused;
  button.textContent = paused ? 'Paused' : 'Live';
  button.classList.toggle('paused', paused);
}

document.addEventListener('DOMContentLoaded', () => {
  localizeTimes(document);
  history.replaceState(null, '', location.href); // a reload must not submit the form again
  for (const [id, handler] of [['theme', switchTheme], ['pause', togglePause]]) {
    const button = document.getElementById(id);
    button?.removeAttribute('hidden');
    button?.addEventListener('click', () => handler(button));
  }
  schedule();
});

document.addEventListener('input', ({target: {form}}) => {
  if (!form?.hasAttribute('data-search') || !document.querySelector('[data-live]')) return;
  const query = new URLSearchParams([...new FormData(form)].filter(([, value]) => value !== ''));
  history.replaceState(null, '', `?${query}`);
  pending?.abort();
  clearTimeout(timer);
  timer = setTimeout(reload, 150);
});

document.addEventListener('keydown', event => {
  const search = document.querySelector('input[type=search]');
  if (search && event.key === '/' && !event.ctrlKey && !event.metaKey && !event.target.matches('input, textarea, select')) {
    event.preventDefault();
    search.focus();
  }
});
