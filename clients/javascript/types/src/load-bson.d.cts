declare function _exports(): any;
export = _exports;
